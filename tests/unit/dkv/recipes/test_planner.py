"""What a scheduled task makes of its record."""

from datetime import UTC, datetime, timedelta

import pytest

from dkv._pause import Pause
from dkv._schedule_record import RunAttempt, SkippedRuns
from dkv.recipes._scheduled_task.planner import Controls, Planner
from dkv.recipes._scheduled_task.schedule import IntervalSchedule


@pytest.mark.parametrize("max_attempts", [1, 2])
def test_running_attempt_is_checked_at_once(max_attempts: int) -> None:
    """Its replica may be dead, which the others learn only by competing for its lock."""
    due = datetime(2030, 1, 1, tzinfo=UTC)
    now = due + timedelta(seconds=1)
    planner = Planner(IntervalSchedule(3_600), max_attempts, 60, max_delay_s=60)
    record = planner.adopt(None, since=due - timedelta(hours=1))
    record = record.with_claim(RunAttempt(due, 1, "host", 1, "running", due))
    assert planner.wake_time(planner.adopt(record, since=now), Controls(), now) == now


def test_each_span_of_missed_runs_gets_a_record_of_its_own() -> None:
    """A record holds one span, so a second in the same write would erase the first."""
    start = datetime(2030, 1, 1, tzinfo=UTC)

    def at(hours):
        return start + timedelta(hours=hours)

    planner = Planner(IntervalSchedule(3_600), 1, 60, max_delay_s=3_600)
    controls = Controls(tuple(Pause(since=at(h), until=at(h + 1)) for h in (2.5, 5.5)))
    record = planner.adopt(None, since=start)
    spans = []
    while not record.running_attempt:
        assert planner.wake_time(record, controls, at(9.5)) <= at(9.5)
        record = planner.advance(record, controls, at(9.5), "host", 1, timedelta())
        spans.append(record.skipped)
    assert spans == [SkippedRuns(at(first), at(first + 1)) for first in (1, 4, 7)]
    assert record.running_attempt.due == at(9)
