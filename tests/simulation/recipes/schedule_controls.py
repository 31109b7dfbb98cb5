"""The workload for `AsyncScheduleControl`: replicas that also pause and trigger their task."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime

from dkv._pause import Pause, parse_pause
from dkv._schedule_record import Record, parse_attempt, parse_record
from dkv.recipes import (
    AsyncScheduleControl,
    AsyncScheduledRun,
    RunNotStarted,
    ScheduleNotFound,
    TriggeredRun,
)
from tests.simulation.recipes.scheduled_task import NAME, ScheduledTaskWorkload
from tests.simulation.recipes.workload import OUTAGE_ERRORS
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


class _ObservedControl(AsyncScheduleControl):
    request_key = b""

    async def _settle(self, key: bytes, revision: int) -> TriggeredRun:
        self.request_key = key
        return await super()._settle(key, revision)


class ScheduleControlWorkload(ScheduledTaskWorkload):
    """The faults hit the requests and pauses too, because the replicas make them."""

    def __init__(self, world: World, ttl: float) -> None:
        super().__init__(world, ttl)
        self._triggered_starts: Counter[datetime] = Counter()
        self._taken_up: list[TriggeredRun] = []
        self._withdrawn: set[bytes] = set()

    async def use(self, client: ClientProcess) -> None:
        async with await self._create_task(client).start(wait=False):
            for _ in range(self.rng.randint(1, 5)):
                await asyncio.sleep(self.rng.uniform(0, 5))
                with suppress(ScheduleNotFound, *OUTAGE_ERRORS):
                    await self._operate(_ObservedControl(client.kv, NAME))

    async def use_briefly(self, client: ClientProcess) -> None:
        self._period_s = 0.25
        control = _ObservedControl(client.kv, NAME)
        async with self._create_task(client):
            await control.pause()
            await self._request(control, timeout=None)

    async def _operate(self, control: _ObservedControl) -> None:
        action = self.rng.choice(("run", "run", "run", "pause", "pause and resume"))
        if action == "run":
            # The short timeouts make the withdrawal race with the claim.
            await self._request(control, self.rng.choice((None, 1, self.rng.uniform(0, 0.02))))
        elif action == "pause":
            await control.pause(self.rng.uniform(0.1, 4))
        else:
            await control.pause()
            await asyncio.sleep(self.rng.uniform(0, 3))
            await control.resume()

    async def _request(self, control: _ObservedControl, timeout: float | None) -> None:
        try:
            self._taken_up.append(await control.run(timeout=timeout))
        except RunNotStarted:
            self._withdrawn.add(control.request_key)

    def _check_attempt(self, run: AsyncScheduledRun) -> None:
        if run.requested_by is None:
            super()._check_attempt(run)
            return
        self._triggered_starts[run.due] += 1
        # Two requests can arrive in the same millisecond.
        request_count = [*self._answers().values()].count(run.due)
        assert self._triggered_starts[run.due] <= request_count, "a request has an extra run"

    def _answers(self) -> dict[bytes, datetime]:
        """Return the due time of each request that was taken up."""
        changes = self.history(f"{NAME}/.control/request-")
        return {each.key: parse_attempt(each.value).due for each in changes if each.value}

    def _changes_of_record(self) -> Iterator[tuple[Record, Record, list[Pause]]]:
        """Yield the record before and after each change, and all pauses up to then."""
        pauses = {}
        before = None
        for change in self.history(NAME):
            if b"/pause-" in change.key and change.value:
                pauses[change.key] = parse_pause(change)
            elif change.key == NAME.encode():
                after = parse_record(change.value)
                if before:
                    yield before, after, [*pauses.values()]
                before = after

    def _is_paused(self, due_s: int) -> bool:
        *_, (_before, _after, pauses) = self._changes_of_record()
        return any(_covers(pause, due_s) for pause in pauses)

    def check_liveness(self) -> None:
        taken_up = [*self._taken_up]
        super().check_liveness()
        self.expect(lambda: all(map(self._has_ended, taken_up)), "each triggered run has started")
        assert self._withdrawn.isdisjoint(self._answers()), "a withdrawn request was taken up"
        for before, after, pauses in self._changes_of_record():
            if (claim := after.running_attempt) is None or claim == before.running_attempt:
                continue
            if claim.requested_by is not None:
                is_after_pause = after.since != before.since
                assert after.last_run == before.last_run, "a triggered run replaces a scheduled one"
                assert after.next_due == before.next_due or is_after_pause, "a due time has moved"
                continue
            is_active = [pause.is_active(claim.started_at) for pause in pauses]
            assert not any(is_active), "a scheduled run has started during a pause"
            if claim.due > before.handled_until:
                was_paused = [_covers(pause, claim.due.timestamp()) for pause in pauses]
                assert not any(was_paused), "a run of a pause was made up"

    def _has_ended(self, run: TriggeredRun) -> bool:
        attempts = [after.triggered_run for _before, after, _pauses in self._changes_of_record()]
        return run.due in self._triggered_starts or any(
            each and (each.due, each.outcome) == (run.due, "interrupted") for each in attempts
        )

    def check_after_cancellation(self) -> None:
        changes = [*self._changes_of_record()]
        assert not (changes and changes[-1][1].running_attempt), "a closed task has left its claim"


def _covers(pause: Pause, time_s: float) -> bool:
    return pause.since.timestamp() <= time_s and (
        pause.until is None or time_s < pause.until.timestamp()
    )
