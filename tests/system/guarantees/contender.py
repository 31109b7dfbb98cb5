"""A client process that repeatedly acquires a lock and writes to the resource it protects.

The resource is simulated by `LockHistory`, which receives this process's reports.
"""

import asyncio
import os
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from dkv._errors import LeaseLost, Unavailable
from dkv._protocol import ops
from dkv.client import AsyncClient, AsyncPermit, Outcome
from tests.system.guarantees.client_pool import read_arguments, report

LOCK = "lock"
TTL_S = 2.0
_WRITES = 3
_WORK_S = 0.01


class ReportingClient(AsyncClient):
    """A client that reports the send time of each successful lease grant and renewal."""

    last_lease = 0

    async def txn(self, when: Any = (), then: Any = (), *args: Any, **kwargs: Any) -> Outcome:
        sent_at = time.monotonic()
        outcome = await super().txn(when, then, *args, **kwargs)
        for step in then:
            if isinstance(step._op, ops.LeaseGrant):
                self.last_lease = step._op.lease
                report("on_renewal", step._op.lease, sent_at)
        return outcome

    async def lease_renew(self, lease: Any, **kwargs: Any) -> float:
        sent_at = time.monotonic()
        if ttl := await super().lease_renew(lease, **kwargs):
            report("on_renewal", lease, sent_at)
        return ttl


async def write_while_locked(name: str, permit: AsyncPermit, lease: int, pause_file: Path) -> None:
    """Write to the resource a few times, as long as the lock appears to be held.

    If `pause_file` exists, the process deletes it and pauses at the worst possible moment: after
    checking the lock, and before writing.
    """
    for _ in range(_WRITES):
        checked_at = time.monotonic()
        if not permit.remaining:
            return
        with suppress(FileNotFoundError):
            pause_file.unlink()
            report("on_pause", name, lease)
            os.kill(os.getpid(), signal.SIGSTOP)
        report("on_write", name, permit.token, lease, checked_at)
        await asyncio.sleep(_WORK_S)


async def main() -> None:
    name, options, pause_file = read_arguments()
    report("on_start", time.time())
    async with ReportingClient(**options) as kv:
        lock = kv.lock(LOCK, ttl=TTL_S)
        while True:
            with suppress(Unavailable, LeaseLost):
                async with lock as permit:
                    await write_while_locked(name, permit, kv.last_lease, Path(pause_file))


if __name__ == "__main__":
    asyncio.run(main())
