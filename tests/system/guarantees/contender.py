"""A process that takes a lock again and again, and writes to a resource while it holds it."""

import asyncio
import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from dkv.client import AsyncClient, AsyncLock, Outcome
from dkv.errors import Unavailable
from dkv.protocol import ops
from tests.system.guarantees.client_pool import given, report

LOCK = "lock"
TTL_S = 2.0
_WRITES = 3
_WORK_S = 0.01


class ReportingClient(AsyncClient):
    """Reports when it sent each grant and renewal that the cluster has confirmed."""

    granted = 0  # the last lease

    async def txn(self, *values: Any, **named: Any) -> Outcome:
        sent = time.monotonic()
        outcome = await super().txn(*values, **named)
        for step in named.get("then", ()):
            if isinstance(step._op, ops.Grant):
                self.granted = step._op.lease
                report("confirmed", step._op.lease, sent)
        return outcome

    async def renew(self, lease: Any) -> float:
        sent = time.monotonic()
        if ttl := await super().renew(lease):
            report("confirmed", lease, sent)
        return ttl


async def work(name: str, lock: AsyncLock, token: int, lease: int, trap: Path) -> None:
    """The holder that finds the file `trap` stops at the worst place: after it has checked that it
    holds the lock, and before it writes."""
    for _ in range(_WRITES):
        checked = time.monotonic()
        if not lock.remaining:
            return
        with suppress(FileNotFoundError):
            trap.unlink()
            report("trapped", name, lease)
            os.kill(os.getpid(), signal.SIGSTOP)
        report("write", name, token, lease, checked)
        await asyncio.sleep(_WORK_S)


async def main() -> None:
    name, options, trap = given()
    report("started", time.time())
    async with ReportingClient(**options) as kv:
        lock = kv.lock(LOCK, ttl=TTL_S)
        while True:
            with suppress(Unavailable):
                async with lock as token:
                    await work(name, lock, token, kv.granted, Path(trap))


if __name__ == "__main__":
    asyncio.run(main())
