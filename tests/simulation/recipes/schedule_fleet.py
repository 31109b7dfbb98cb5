"""The replicas of a scheduled task in a simulated cluster, for scenarios with aimed faults."""

import asyncio
import json
import logging
from collections.abc import Callable
from contextlib import ExitStack
from datetime import datetime
from functools import wraps
from io import StringIO
from typing import Any, NamedTuple

from dkv._limits import SECOND
from dkv.recipes import AsyncScheduledRun, AsyncScheduledTask
from dkv.recipes._scheduled_task.slots import Slots
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import EPOCH_MS, World

_START_S = EPOCH_MS // 1_000


class Replica(ClientProcess):
    task: AsyncScheduledTask


class Start(NamedTuple):
    due: float
    attempt: int
    at: float
    replica: Replica


class Fleet:
    """The replicas of one task, whose function takes `work_s` and then raises `error`, if any."""

    def __init__(self, seed: int, stack: ExitStack) -> None:
        self.world = World(seed, names=["n1"], traced=False)
        self.world.serve()
        self.admin = stack.enter_context(ClientProcess(self.world, "admin"))
        self.starts: list[Start] = []
        self.cancelled_at: list[float] = []
        self.work_s = 1.0
        self.error: Exception | None = None
        self._stack = stack
        self._replica_count = 0
        self._log = StringIO()
        handler = logging.StreamHandler(self._log)
        logging.getLogger("dkv.recipes").addHandler(handler)
        stack.callback(logging.getLogger("dkv.recipes").removeHandler, handler)

    def start_process(self) -> Replica:
        self._replica_count += 1
        return self._stack.enter_context(Replica(self.world, f"web-{self._replica_count}"))

    def deploy(
        self,
        *,
        ahead_s: float = 0,
        wait: bool = True,
        slots: Slots | None = None,
        **options: Any,
    ) -> Replica:
        async def work(run: AsyncScheduledRun) -> None:
            self.starts.append(
                Start(run.due.timestamp() - _START_S, run.attempt, self.now, replica)
            )
            try:
                await asyncio.sleep(self.work_s)
            except asyncio.CancelledError:
                self.cancelled_at.append(self.now)
                raise
            if self.error:
                raise self.error

        replica = self.start_process()
        replica.engine.wall_offset_s = ahead_s
        options = {"every": 10, "ttl": 3, "retry_delay": 1} | options
        replica.task = AsyncScheduledTask(replica.kv, "job", work, **options)
        if slots:
            replica.task._share_slots(slots)
        replica.run(replica.task.start(wait=wait))
        return replica

    def run_to(self, seconds: float) -> None:
        self.world.run(int((seconds - self.now) * SECOND))

    def run_to_claim(self) -> None:
        """Stop when a claim has been applied, and its replica does not know that yet."""
        self.world.run_until(lambda: self.outcomes, 15 * SECOND)

    def delay_claim(self, replica: Replica, until: float) -> None:
        send = replica.engine.send

        def delay_or_send(endpoint: int, frame: bytes) -> bool:
            if b'"running"' not in frame or self.now > 10.4:
                return send(endpoint, frame)
            self.world.at(int(until * SECOND), send, endpoint, frame)
            return True

        replica.engine.send = delay_or_send

    @property
    def now(self) -> float:
        return self.world.now_us / SECOND

    @property
    def log(self) -> str:
        return self._log.getvalue()

    @property
    def runs(self) -> list[tuple[float, int]]:
        return [(start.due, start.attempt) for start in self.starts]

    @property
    def records(self) -> list[dict[str, Any]]:
        changes = self.world.all_versions.values()
        return [json.loads(change.value) for change in changes if change.key == b"job"]

    @property
    def outcomes(self) -> list[str]:
        return [record["last_run"]["outcome"] for record in self.records if "last_run" in record]

    @property
    def skipped(self) -> list[float]:
        return [to_seconds(time) for time in self.records[-1].get("skipped", {}).values()]


def to_seconds(time: str) -> float:
    return datetime.fromisoformat(time).timestamp() - _START_S


class Scenarios(list[Callable[[int], None]]):
    """Simulations that take a seed."""

    def add(self, check: Callable[[Fleet], None]) -> Callable[[int], None]:
        @wraps(check)
        def run(seed: int) -> None:
            with ExitStack() as stack:
                check(Fleet(seed, stack))

        self.append(run)
        return run
