"""The workload for `AsyncScheduledTask`."""

import asyncio
import json
from datetime import datetime
from functools import partial
from typing import Any

from dkv.recipes import AsyncScheduledRun, AsyncScheduledTask
from tests.simulation.recipes.workload import Workload
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

NAME = "report"
_MAX_ATTEMPTS = 2


class ScheduledTaskWorkload(Workload):
    """Each client is a replica, which is redeployed now and then. Some runs fail, or overrun."""

    def __init__(self, world: World, ttl: float) -> None:
        super().__init__(world, ttl)
        self._running: dict[AsyncScheduledRun, ClientProcess] = {}
        self._started: list[tuple[datetime, int]] = []
        self._period_s = 2.0

    async def use(self, client: ClientProcess) -> None:
        async with await self._create_task(client).start(wait=False):
            await asyncio.sleep(self.rng.uniform(1, 30))

    async def use_briefly(self, client: ClientProcess) -> None:
        self._period_s = 0.25
        async with self._create_task(client):
            await asyncio.sleep(self._period_s + 0.02)

    def _create_task(self, client: ClientProcess) -> AsyncScheduledTask:
        return AsyncScheduledTask(
            client.kv,
            NAME,
            partial(self._work, client),
            every=self._period_s,
            ttl=self.ttl,
            max_attempts=_MAX_ATTEMPTS,
            retry_delay=0.3,
            shutdown_timeout=0.2,
        )

    async def _work(self, client: ClientProcess, run: AsyncScheduledRun) -> None:
        self.check_soon(self._check_start, run, [*self._running.values()])
        self._running[run] = client
        try:
            await asyncio.sleep(self.rng.choice((0.1, 0.3, 1.2)) * self._period_s)
            await self.write_fenced(client, run.held, run.token)
            if self.rng.random() < 0.3:
                raise ValueError
        finally:
            del self._running[run]

    def _check_start(self, run: AsyncScheduledRun, others: list[ClientProcess]) -> None:
        assert all(client.loop.was_paused for client in others), "two runs overlap"
        self._check_attempt(run)

    def _check_attempt(self, run: AsyncScheduledRun) -> None:
        assert (run.due, run.attempt) not in self._started, "an attempt has started twice"
        assert run.attempt <= _MAX_ATTEMPTS, "a run has too many attempts"
        self._started.append((run.due, run.attempt))

    def _records(self) -> list[dict[str, Any]]:
        return [
            json.loads(change.value) for change in self.history(NAME) if change.key == NAME.encode()
        ]

    def _attempts(self) -> list[dict[str, Any]]:
        return [record["last_run"] for record in self._records() if "last_run" in record]

    def _count_successes(self) -> int:
        return sum(attempt["outcome"] == "succeeded" for attempt in self._attempts())

    def active_clients(self) -> list[ClientProcess]:
        return [client for run, client in self._running.items() if run.remaining]

    def check_safety(self) -> None:
        assert len(self.active_clients()) <= 1, "two replicas assume that they hold the lock"

    def check_liveness(self) -> None:
        successes = self._count_successes()
        self.expect(lambda: self._count_successes() > successes + 1, "further runs succeed")
        claimed = [_seconds(attempt["due"]) for attempt in self._attempts()]
        assert claimed == sorted(claimed), "the recorded due time has decreased"
        # A claim that was given back does not account for its run.
        known = {
            _seconds(run["due"])
            for run in self._attempts()
            if "finished_at" in run and run["outcome"] != "released"
        }
        for span in filter(None, (record.get("skipped") for record in self._records())):
            known.update(range(_seconds(span["first"]), _seconds(span["last"]) + 1))
        due = range(claimed[0], claimed[-1], int(self._period_s))
        assert all(map(self._is_paused, {*due} - known)), "a run was lost without a record"

    def _is_paused(self, due_s: int) -> bool:
        return False

    def check_after_cancellation(self) -> None:
        if attempts := self._attempts():
            assert attempts[-1]["outcome"] != "running", "a closed task has left its claim"


def _seconds(time: str) -> int:
    return int(datetime.fromisoformat(time).timestamp())
