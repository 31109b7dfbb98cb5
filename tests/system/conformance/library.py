"""The Python client as a driver for the conformance kit.

    python -m tests.system.conformance.library

It translates lines to calls of `AsyncClient` and back, and never retries or sorts anything itself.
"""

import asyncio
import json
import os
import sys
from collections.abc import Coroutine
from typing import Any

from dkv.client import (
    AsyncClient,
    AsyncLease,
    AsyncLock,
    ConditionFailed,
    Do,
    If,
    Rejected,
    RequestError,
)
from dkv.errors import DkvError

Line = dict[str, Any]
holdings: list[AsyncLease | AsyncLock] = []  # at most one


def say(line: Line) -> None:
    print(json.dumps(line), flush=True)


def told(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.hex()
    return [told(v) for v in value] if isinstance(value, list | tuple) else value


def failed(error: DkvError) -> Line:
    kind = "rejected" if isinstance(error, Rejected) or not isinstance(error, RequestError) else ""
    found: Line = {"class": kind or "uncertain", "applied": "no", "words": str(error)}
    if isinstance(error, RequestError):
        found |= {"code": error.name, "applied": error.applied, "leader": error.leader}
    if isinstance(error, ConditionFailed):
        found["key_revision"] = error.key_revision
    return {"error": found}


async def release() -> None:
    while holdings:
        await holdings.pop().__aexit__()


async def transact(kv: AsyncClient, key: bytes, value: bytes, line: Line) -> Line:
    when = [If.revision(key) == line["expected"]] if "expected" in line else []
    if line.get("guard"):
        when += [lock.held for lock in holdings if isinstance(lock, AsyncLock)]
    outcome = await kv.txn(when, [Do.put(key, value)], [Do.get(key)])
    item = None if outcome else outcome.results[0]
    found = {"succeeded": outcome.succeeded, "revision": outcome.revision}
    return found | {"value": item and told(item.value)}


async def carry_out(kv: AsyncClient, line: Line) -> Line:
    def sent(name: str) -> bytes | None:
        return None if line.get(name) is None else bytes.fromhex(line[name])

    op = line["op"]
    key = sent("key") or b""
    if op == "put":
        put = await kv.put(key, sent("value") or b"", expected=line.get("expected"))
        return {"key_revision": put.key_revision}
    if op == "delete":
        return {"deleted": (await kv.delete(key, expected=line.get("expected"))).count}
    if op == "get":
        item = await kv.get(key)
        if item is None:
            return {"found": False}
        return {"found": True, **{f: told(getattr(item, f)) for f in item._fields if f != "key"}}
    if op == "list":
        options = {"start": sent("start"), "end": sent("end"), "limit": line.get("limit")}
        pages = kv.list(sent("prefix"), **options)
        return {"items": [told(item[:5]) async for item in pages]}
    if op == "txn":
        return await transact(kv, key, sent("value") or b"", line)
    if op == "lease":
        holdings.append(await kv.lease(line["ttl_ms"] / 1_000))
        return {}
    if op == "lock":
        holdings.append(lock := kv.lock(key, ttl=line["ttl_ms"] / 1_000))
        return {"token": await lock.acquire(line["wait_ms"] / 1_000)}
    if op == "held":
        return {"held": any(holding.remaining for holding in holdings)}
    if op == "release":
        await release()
        return {}
    if op == "watch":
        async with kv.watch(prefix=sent("prefix"), revision=line.get("after", -1) + 1) as watch:
            return {"events": [told((await anext(watch))[1:4]) for _ in range(line["count"])]}
    return {"node": (await kv.status())["node"]["name"]}


async def answer(kv: AsyncClient, line: Line, timeout_s: float) -> None:
    kv.timeout = (line.get("timeout_ms") or timeout_s * 1_000) / 1_000
    try:
        found = {"ok": await carry_out(kv, line)}
    except DkvError as error:
        found = failed(error)
    say({"n": line["n"], **found})


async def serve(kv: AsyncClient, lines: asyncio.StreamReader, timeout_s: float) -> None:
    tasks: set[asyncio.Task[None]] = set()

    def begin(work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    while text := await lines.readline():
        begin(answer(kv, json.loads(text), timeout_s))
    if tasks:
        await asyncio.wait(tasks)
    await release()
    await kv.close()


async def main() -> None:
    env = os.environ
    can = {"lacks": ["sessionless"], "bundle": True, "offers": ["txn", "lease", "watch", "lock"]}
    say({"ready": "dkv for Python", "outstanding": 2_000, **can})
    loop = asyncio.get_running_loop()
    lines = asyncio.StreamReader(limit=1 << 26)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    names = {
        "cert": "DKV_CERTIFICATE",
        "key": "DKV_KEY",
        "cacert": "DKV_TRUST",
        "bundle": "DKV_BUNDLE",
    }
    files: dict[str, Any] = {
        name: env[variable] for name, variable in names.items() if variable in env
    }
    timeout_s = int(env["DKV_TIMEOUT_MS"]) / 1_000
    try:
        insecure = env.get("DKV_INSECURE") == "1"
        kv = AsyncClient(env.get("DKV_ENDPOINTS"), insecure=insecure, **files)
    except DkvError as error:
        while text := await lines.readline():
            say({"n": json.loads(text)["n"], **failed(error)})
        return
    await serve(kv, lines, timeout_s)


if __name__ == "__main__":
    asyncio.run(main())
