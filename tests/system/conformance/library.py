"""The Python client as a driver for the conformance kit.

    python -m tests.system.conformance.library

The driver translates the conformance kit's JSON commands into calls of `AsyncClient`. It adds no
retries or ordering of its own, so that the kit tests only the library.

In that JSON, "n" is the id of a command, "guard" makes a transaction
conditional on holding the lock, and "outstanding" is the supported number of concurrent commands.
"""

import asyncio
import json
import os
import sys
from collections.abc import Coroutine
from typing import Any

from dkv._errors import DkvError
from dkv.client import (
    AsyncClient,
    AsyncLease,
    AsyncPermit,
    ConditionFailed,
    Do,
    If,
    Rejected,
    RequestError,
)

JsonObject = dict[str, Any]
held_resources: list[AsyncLease | AsyncPermit] = []  # The driver holds at most one lease or lock.


def write_line(message: JsonObject) -> None:
    print(json.dumps(message), flush=True)


def to_json(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.hex()
    return [to_json(v) for v in value] if isinstance(value, list | tuple) else value


def error_to_json(error: DkvError) -> JsonObject:
    is_uncertain = isinstance(error, RequestError) and not isinstance(error, Rejected)
    error_class = "uncertain" if is_uncertain else "rejected"
    fields: JsonObject = {"class": error_class, "applied": "no", "message": str(error)}
    if isinstance(error, RequestError):
        fields |= {"code": error.name, "applied": error.applied, "leader": error.leader}
    if isinstance(error, ConditionFailed):
        fields["mod_revision"] = error.mod_revision
    return {"error": fields}


async def release() -> None:
    while held_resources:
        resource = held_resources.pop()
        # Unlike leaving its block, releasing a lock that was lost is not an error.
        await (resource.release() if isinstance(resource, AsyncPermit) else resource.__aexit__())


async def transact(kv: AsyncClient, key: bytes, value: bytes, command: JsonObject) -> JsonObject:
    when = [If.mod_revision(key) == command["expected"]] if "expected" in command else []
    if command.get("guard"):
        when += [permit.held for permit in held_resources if isinstance(permit, AsyncPermit)]
    outcome = await kv.txn(when, [Do.put(key, value)], [Do.get(key)])
    item = None if outcome else outcome.results[0]
    fields = {"succeeded": outcome.succeeded, "store_revision": outcome.store_revision}
    return fields | {"value": item and to_json(item.value)}


async def execute(kv: AsyncClient, command: JsonObject) -> JsonObject:
    def read_bytes(name: str) -> bytes | None:
        return None if command.get(name) is None else bytes.fromhex(command[name])

    op = command["op"]
    key = read_bytes("key") or b""
    condition = {} if command.get("expected") is None else {"expected": command["expected"]}
    if op == "put":
        put = await kv.put(key, read_bytes("value") or b"", **condition)
        return {"mod_revision": put.mod_revision}
    if op == "delete":
        return {"deleted": (await kv.delete(key, **condition)).count}
    if op == "get":
        item = await kv.get(key)
        if item is None:
            return {"found": False}
        return {
            "found": True,
            **{f: to_json(getattr(item, f)) for f in item.__struct_fields__ if f != "key"},
        }
    if op == "list":
        options: dict[str, Any] = {
            "start": read_bytes("start"),
            "end": read_bytes("end"),
            "limit": command.get("limit"),
        }
        pages = kv.list(read_bytes("prefix"), **options)
        items = [
            (item.key, item.value, item.mod_revision, item.create_revision, item.version)
            async for item in pages
        ]
        return {"items": to_json(items)}
    if op == "txn":
        return await transact(kv, key, read_bytes("value") or b"", command)
    if op == "lease":
        held_resources.append(await kv.lease(command["ttl_ms"] / 1_000))
        return {}
    if op == "lock":
        lock = kv.lock(key, ttl=command["ttl_ms"] / 1_000)
        if permit := await lock.acquire(command["wait_ms"] / 1_000):
            held_resources.append(permit)
        return {"token": permit.token if permit else 0}
    if op == "held":
        return {"held": any(resource.remaining for resource in held_resources)}
    if op == "release":
        await release()
        return {}
    if op == "watch":
        async with kv.watch(
            prefix=read_bytes("prefix"), revision=command.get("after", -1) + 1
        ) as watch:
            events = [await anext(watch) for _ in range(command["count"])]
        return {
            "events": [to_json((event.key, event.value, event.mod_revision)) for event in events]
        }
    return {"node": (await kv.status()).node.name}


async def handle_command(kv: AsyncClient, command: JsonObject, timeout_s: float) -> None:
    kv.timeout = (command.get("timeout_ms") or timeout_s * 1_000) / 1_000
    try:
        fields = {"ok": await execute(kv, command)}
    except DkvError as error:
        fields = error_to_json(error)
    write_line({"n": command["n"], **fields})


async def serve(kv: AsyncClient, lines: asyncio.StreamReader, timeout_s: float) -> None:
    tasks: set[asyncio.Task[None]] = set()

    def spawn(work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    while text := await lines.readline():
        spawn(handle_command(kv, json.loads(text), timeout_s))
    if tasks:
        await asyncio.wait(tasks)
    await release()
    await kv.close()


async def main() -> None:
    env = os.environ
    # The library cannot write without a session.
    capabilities = {
        "lacks": ["sessionless"],
        "bundle": True,
        "offers": ["txn", "lease", "watch", "lock"],
    }
    write_line({"ready": "dkv for Python", "outstanding": 2_000, **capabilities})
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
            write_line({"n": json.loads(text)["n"], **error_to_json(error)})
        return
    await serve(kv, lines, timeout_s)


if __name__ == "__main__":
    asyncio.run(main())
