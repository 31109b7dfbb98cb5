"""The due times of scheduled tasks."""

from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Any
from unittest.mock import patch

import pytest

from dkv import Invalid
from dkv.recipes._scheduled_task.schedule import CronSchedule, IntervalSchedule, parse_schedule

at = datetime.fromisoformat


def due_times(expression: str, after: str, count: int, zone: str) -> list[datetime]:
    schedule = CronSchedule(expression, zone, seconds_first=len(expression.split()) == 6)
    times = [at(after).astimezone(UTC)]
    for _ in range(count):
        times.append(schedule.next_after(times[-1]))
    return times[1:]


@pytest.mark.parametrize(
    ("expression", "after", "expected"),
    [
        # The hour from 2:00 does not exist.
        ("30 2 * * *", "03-27T12:00+01", ["03-28T03:00+02", "03-29T02:30+02"]),
        ("0 2,3 * * *", "03-27T12:00+01", ["03-28T03:00+02", "03-29T02:00+02"]),
        ("30 * * * *", "03-28T01:00+01", ["03-28T01:30+01", "03-28T03:30+02"]),
        # The hour from 2:00 is repeated.
        ("30 2 * * *", "10-30T12:00+02", ["10-31T02:30+02", "11-01T02:30+01"]),
        ("30 2 * * *", "10-31T02:10+01", ["11-01T02:30+01"]),
        ("30 * * * *", "10-31T02:00+02", ["10-31T02:30+02", "10-31T02:30+01", "10-31T03:30+01"]),
        ("*/30 * * * * *", "10-31T02:59+02", ["10-31T02:59:30+02", "10-31T02:00+01"]),
    ],
)
def test_daylight_saving(expression: str, after: str, expected: list[str]) -> None:
    times = due_times(expression, f"2027-{after}", len(expected), "Europe/Berlin")
    assert times == [at(f"2027-{time}") for time in expected]


@pytest.mark.parametrize("expression", ["30 2 * * *", "0,30 0-3 * * *", "*/30 * * * *"])
@pytest.mark.parametrize(
    ("zone", "after"),
    [
        ("Europe/Berlin", "2027-03-27T23:00Z"),
        ("Europe/Berlin", "2027-10-30T23:00Z"),
        ("America/Santiago", "2027-09-05T02:00Z"),  # Midnight does not exist.
        ("Australia/Lord_Howe", "2027-04-03T13:00Z"),  # Half an hour is repeated.
    ],
)
def test_latest_run_is_exact_around_a_change(expression: str, zone: str, after: str) -> None:
    schedule = CronSchedule(expression, zone)
    first = schedule.next_after(at(after) - timedelta(days=3))
    for earlier, due in pairwise(due_times(expression, after, 8, zone)):
        assert schedule.latest(first, due) == due
        assert schedule.latest(first, due - timedelta.resolution) == earlier


@pytest.mark.parametrize(("cron", "every"), [("* * * * * *", None), (None, 1)])
def test_a_year_of_missed_seconds_takes_few_steps(cron: str | None, every: int | None) -> None:
    schedule = parse_schedule(cron, every, "UTC", seconds_first=bool(cron))
    # The mock fails after 100 calls, instead of counting to 31 million.
    steps = iter([schedule.next_after] * 100)
    with patch.object(schedule, "next_after", lambda time: next(steps)(time)):
        latest = schedule.latest(at("2026-01-01T00:00Z"), at("2027-01-01T00:00:07.9Z"))
    assert latest == at("2027-01-01T00:00:07Z")


def test_intervals_count_from_the_epoch() -> None:
    assert IntervalSchedule(130).next_after(datetime.fromtimestamp(261, UTC)).timestamp() == 390


def test_equal_schedules_have_one_description() -> None:
    assert IntervalSchedule(60).description == IntervalSchedule(60.0).description == "every 60s"
    schedule = CronSchedule(" 0 0  2 * * *", "Etc/UTC", seconds_first=True)
    assert schedule.description == "0 0 2 * * * (Etc/UTC)"


@pytest.mark.parametrize(
    ("cron", "every", "zone", "advice"),
    [
        (None, None, "UTC", "either `cron` or `every`"),
        ("* * * * *", 60, "UTC", "either `cron` or `every`"),
        (None, 0, "UTC", "number of seconds"),
        (None, timedelta(hours=1), "UTC", "number of seconds"),
        (None, 86_400, "Europe/Berlin", "use `cron`"),
        ("@reboot", None, "UTC", "not supported.*@daily"),
        ("daily", None, "UTC", "wrong number of fields.*MON-FRI"),
        ("0 0 30 2 *", None, "UTC", "bad day-of-month"),
        ("0 0 */31 2 MON#5", None, "UTC", "never matches"),
        ("* * * * * */30", None, "UTC", "seconds come first.*`seconds_first=True`"),
        ("² * * * *", None, "UTC", "is invalid"),
        pytest.param("1" * 5_000 + " * * * *", None, "UTC", "5,008 characters", id="digits"),
        ("* * * * *", None, "Berlin", "such as 'Europe/Berlin'"),
        ("* * * * *", None, "Europe", "such as 'Europe/Berlin'"),
        ("* * * * *", None, "../passwd", "such as 'Europe/Berlin'"),
    ],
)
def test_invalid_schedule(cron: Any, every: Any, zone: str, advice: str) -> None:
    with pytest.raises(Invalid, match=advice):
        parse_schedule(cron, every, zone)


@pytest.mark.parametrize(
    ("cron", "every", "zone", "advice"),
    [
        ("0 30 2 * * *", None, "Europe/Berlin", "use five fields"),
        ("*/30 * * * *", None, "UTC", "does not have six fields"),
        (None, 30, "UTC", "only to `cron`"),
    ],
)
def test_invalid_schedule_with_seconds(cron: Any, every: Any, zone: str, advice: str) -> None:
    with pytest.raises(Invalid, match=advice):
        parse_schedule(cron, every, zone, seconds_first=True)


@pytest.mark.parametrize(
    ("names", "fields"),
    [
        ("@hourly", "0 * * * *"),
        ("@daily @midnight", "0 0 * * *"),
        ("@weekly", "0 0 * * 0"),
        ("@monthly", "0 0 1 * *"),
        ("@yearly @annually", "0 0 1 1 *"),
    ],
)
def test_nickname_is_recorded_as_its_fields(names: str, fields: str) -> None:
    for name in names.split():
        assert CronSchedule(name, "UTC").description == f"{fields} (UTC)"
