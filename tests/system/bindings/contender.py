"""A program that contends for a lock and watches a prefix. Each binding has one like it.

    contender NAME LOCK PREFIX AFTER_REVISION TTL_S        the cluster is that of $DKV_BUNDLE

In each turn it takes the lock, and puts `enter:NAME:TOKEN` and then `leave:NAME:TOKEN` into
PREFIX + `turn`, both guarded by the lock. An outage only ends the turn. The program ends after the
watch has told it of the key PREFIX + `end`. It prints these lines:

    event REVISION KEY VALUE    the watch has told this put
    wrote REVISION VALUE        this guarded put has succeeded
    held TOKEN FROM TO          it held the lock between these times (CLOCK_MONOTONIC in ns)
    lost TOKEN                  it had lost the lock at the end of the turn
"""

import asyncio
import os
import sys
import time
from contextlib import suppress

from dkv.client import AsyncClient, AsyncLock, Do, LeaseLost, Unavailable, Uncertain

_WAIT_S = 1.0
_WORK_S = 0.02


async def follow(kv: AsyncClient, prefix: str, after: int) -> None:
    async with kv.watch(prefix=prefix, revision=after + 1, only="puts") as events:
        async for event in events:
            key = event.key.decode()
            value = (event.value or b"").decode()
            print("event", event.revision, key, value, flush=True)
            if key == prefix + "end":
                return


async def take_turn(kv: AsyncClient, lock: AsyncLock, name: str, key: str) -> None:
    async def write(value: str) -> None:
        if outcome := await kv.txn([lock.held], [Do.put(key, value)]):
            print("wrote", outcome.revision, value, flush=True)

    if token := await lock.acquire(_WAIT_S):
        since = time.monotonic_ns()
        await write(f"enter:{name}:{token}")
        await asyncio.sleep(_WORK_S)
        await write(f"leave:{name}:{token}")
        until = time.monotonic_ns()
        print(f"held {token} {since} {until}" if lock.remaining else f"lost {token}", flush=True)


async def main(name: str, lock_name: str, prefix: str, after: str, ttl_s: str) -> None:
    async with AsyncClient(bundle=os.environ["DKV_BUNDLE"]) as kv:
        watch = asyncio.create_task(follow(kv, prefix, int(after)))
        lock = kv.lock(lock_name, ttl=float(ttl_s))
        while not watch.done():
            with suppress(LeaseLost, Unavailable, Uncertain):
                await take_turn(kv, lock, name, prefix + "turn")
            await lock.release()
        await watch


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
