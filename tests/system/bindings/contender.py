"""A program that contends for a lock and watches a prefix.

Each binding has an equivalent program.

    contender NAME LOCK PREFIX AFTER_REVISION TTL_S

It reads its endpoints and credentials from the file $DKV_BUNDLE. In each turn it acquires the lock
and writes `enter:NAME:TOKEN` and then `leave:NAME:TOKEN` to the key PREFIX + `turn`. TOKEN is the
fencing token, and both writes are conditional on holding the lock. An outage aborts only the
current turn. The program exits when its watch reports the key PREFIX + `end`. It prints:

    event REVISION KEY VALUE    The watch reported this put.
    wrote REVISION VALUE        This conditional put succeeded.
    held TOKEN FROM TO          It held the lock between these times (CLOCK_MONOTONIC in ns).
    lost TOKEN                  It had lost the lock by the end of the turn.
"""

import asyncio
import os
import sys
import time
from contextlib import suppress

from dkv.client import AsyncClient, AsyncPermit, Do, LeaseLost, LockTimeout, Unavailable, Uncertain

_ACQUIRE_TIMEOUT_S = 1.0
_WORK_S = 0.02


async def print_events(kv: AsyncClient, prefix: str, after_revision: int) -> None:
    async with kv.watch(prefix=prefix, revision=after_revision + 1, only="puts") as events:
        async for event in events:
            key = event.key.decode()
            value = (event.value or b"").decode()
            print("event", event.mod_revision, key, value, flush=True)
            if key == prefix + "end":
                return


async def take_turn(kv: AsyncClient, permit: AsyncPermit, name: str, key: str) -> None:
    async def write(value: str) -> None:
        if outcome := await kv.txn([permit.held], [Do.put(key, value)]):
            print("wrote", outcome.store_revision, value, flush=True)

    token = permit.token
    start_ns = time.monotonic_ns()
    await write(f"enter:{name}:{token}")
    await asyncio.sleep(_WORK_S)
    await write(f"leave:{name}:{token}")
    end_ns = time.monotonic_ns()
    print(f"held {token} {start_ns} {end_ns}" if permit.remaining else f"lost {token}", flush=True)


async def main(name: str, lock_name: str, prefix: str, after_revision: str, ttl_s: str) -> None:
    async with AsyncClient(bundle=os.environ["DKV_BUNDLE"]) as kv:
        watch = asyncio.create_task(print_events(kv, prefix, int(after_revision)))
        lock = kv.lock(lock_name, ttl=float(ttl_s), timeout=_ACQUIRE_TIMEOUT_S)
        while not watch.done():
            with suppress(LeaseLost, LockTimeout, Unavailable, Uncertain):
                async with lock as permit:
                    await take_turn(kv, permit, name, prefix + "turn")
        await watch


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
