"""The monitor's Prometheus metrics."""

import math
import time
from collections.abc import Callable, Container, Iterable, Iterator
from datetime import datetime
from threading import Lock
from typing import get_args, get_type_hints

from prometheus_client import Metric
from prometheus_client.registry import Collector

from dkv._text.escaping import escape
from dkv.recipes import QueueHealth, QueueProblem, ScheduleHealth, ScheduleProblem
from dkv_actors.runtime.metric_families import MetricDescription, create_family
from dkv_services.monitor.survey import PrefixProblem, SurveyResult

# Seconds between two surveys. The port is open to anyone, who must not keep the cluster busy.
_MIN_PAUSE_S = 0.5

PREFIX_CODES: tuple[str, ...] = get_args(PrefixProblem)
QUEUE_CODES: tuple[str, ...] = get_args(get_type_hints(QueueProblem)["code"])
SCHEDULE_CODES: tuple[str, ...] = get_args(get_type_hints(ScheduleProblem)["code"])


def _gauge(name: str, help_text: str, *labels: str) -> MetricDescription:
    return MetricDescription(name, "gauge", help_text, labels)


MONITOR_METRICS = (
    _UP := _gauge(
        "dkv_monitor_up",
        "1 if the monitor could read all its prefixes. What it could not read has no series.",
    ),
    _PREFIX_PROBLEM := _gauge(
        "dkv_monitor_problem",
        "1 if the cluster is `unreachable`, if access to the prefix is `denied`, or if it has no "
        "queue or schedule (`missing`).",
        "prefix",
        "code",
    ),
    _SEARCHED := _gauge(
        "dkv_monitor_last_search_timestamp_seconds",
        "Unix time at which the search for new names last finished, or 0 until it has.",
        "prefix",
    ),
    _QUEUE_PROBLEM := _gauge(
        "dkv_queue_problem", "1 if `dkvctl queue check` would report this code.", "queue", "code"
    ),
    _JOBS := _gauge(
        "dkv_queue_jobs",
        "Jobs that are `waiting`, `running`, `delayed` or `dead`.",
        "queue",
        "state",
    ),
    _FAILING := _gauge(
        "dkv_queue_failing_jobs",
        "Waiting, running and delayed jobs that have an error on record.",
        "queue",
    ),
    _LONGEST_WAITING := _gauge(
        "dkv_queue_longest_waiting_seconds",
        "Time for which the first waiting job has waited, or 0 if none waits.",
        "queue",
    ),
    _LONGEST_RUNNING := _gauge(
        "dkv_queue_longest_running_seconds",
        "Time for which the first running job has run, or 0 if none runs.",
        "queue",
    ),
    _QUEUE_PAUSED := _gauge("dkv_queue_paused", "1 if the queue is paused.", "queue"),
    _SCHEDULE_PROBLEM := _gauge(
        "dkv_schedule_problem",
        "1 if `dkvctl schedule check` would report this code.",
        "schedule",
        "code",
    ),
    _NEXT_DUE := _gauge(
        "dkv_schedule_next_due_timestamp_seconds",
        "Unix time at which the first run that has yet to start is due. Absent during a pause.",
        "schedule",
    ),
    _LAST_START := _gauge(
        "dkv_schedule_last_run_timestamp_seconds",
        "Unix time at which the latest attempt started. Absent before the first.",
        "schedule",
    ),
    _LAST_DURATION := _gauge(
        "dkv_schedule_last_run_duration_seconds",
        "Time that the latest attempt took, or has taken so far. Absent if it was interrupted.",
        "schedule",
    ),
    _SCHEDULE_PAUSED := _gauge("dkv_schedule_paused", "1 if the schedule is paused.", "schedule"),
)

# A metric, the values of its labels, and its value.
_Sample = tuple[MetricDescription, tuple[str, ...], float]


class SurveyCollector(Collector):
    """Takes a survey for each scrape. Scrapes that arrive during a survey share it."""

    def __init__(self, take_survey: Callable[[], SurveyResult]) -> None:
        self._take_survey = take_survey
        self._mutex = Lock()
        self._families: list[Metric] = []
        self._finished_s = -math.inf

    def collect(self) -> list[Metric]:
        """Return the metrics."""
        arrival_s = time.monotonic()
        with self._mutex:
            if arrival_s >= self._finished_s:
                time.sleep(max(self._finished_s + _MIN_PAUSE_S - time.monotonic(), 0))
                self._families = build_families(self._take_survey())
                self._finished_s = time.monotonic()
            return self._families


def build_families(survey: SurveyResult) -> list[Metric]:
    """Return the metrics that have a sample."""
    families = {metric: create_family(metric) for metric in MONITOR_METRICS}
    for metric, labels, value in _describe_survey(survey):
        families[metric].add_metric(labels, value)
    return [family for family in families.values() if family.samples]


def _describe_survey(survey: SurveyResult) -> Iterator[_Sample]:
    yield _UP, (), all(each.problem in (None, "missing") for each in survey.prefixes.values())
    for prefix, report in survey.prefixes.items():
        name = escape(prefix)
        yield from _describe_problems(_PREFIX_PROBLEM, name, PREFIX_CODES, [report.problem])
        yield _SEARCHED, (name,), report.searched_at_s
    for queue in survey.queues:
        yield from _describe_queue(queue)
    for schedule in survey.schedules:
        yield from _describe_schedule(schedule, survey.time)


def _describe_queue(health: QueueHealth) -> Iterator[_Sample]:
    status = health.status
    name = escape(status.name)
    codes = [problem.code for problem in health.problems]
    yield from _describe_problems(_QUEUE_PROBLEM, name, QUEUE_CODES, codes)
    yield _JOBS, (name, "waiting"), status.waiting
    yield _JOBS, (name, "running"), status.running
    yield _JOBS, (name, "delayed"), status.delayed
    if not status.unreadable:  # The count would be too low.
        yield _JOBS, (name, "dead"), status.dead
    yield _FAILING, (name,), status.failing
    yield _LONGEST_WAITING, (name,), status.oldest_age or 0
    yield _LONGEST_RUNNING, (name,), status.longest_running or 0
    yield _QUEUE_PAUSED, (name,), status.pause is not None


def _describe_schedule(health: ScheduleHealth, now: datetime) -> Iterator[_Sample]:
    status = health.status
    name = escape(status.name)
    codes = [problem.code for problem in health.problems]
    yield from _describe_problems(_SCHEDULE_PROBLEM, name, SCHEDULE_CODES, codes)
    yield _SCHEDULE_PAUSED, (name,), status.pause is not None
    if status.next_due:
        yield _NEXT_DUE, (name,), status.next_due.timestamp()
    if last := status.last_run:
        yield _LAST_START, (name,), last.started_at.timestamp()
        if last.outcome != "interrupted":
            duration = (last.finished_at or now) - last.started_at
            yield _LAST_DURATION, (name,), max(duration.total_seconds(), 0)


def _describe_problems(
    metric: MetricDescription, name: str, all_codes: Iterable[str], found: Container[object]
) -> Iterator[_Sample]:
    """Yield every code, so that a query can tell a healthy state from an unknown one."""
    return ((metric, (name, code), code in found) for code in all_codes)
