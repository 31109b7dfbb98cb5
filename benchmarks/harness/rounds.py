"""Measures one row of a table: the same workload on all systems, in interleaved rounds."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from benchmarks.harness.idle import IdleGuard
from benchmarks.harness.results import Metric, Run, Series


class Plan(NamedTuple):
    """What a row compares, its number of rounds, and the duration of each run.

    With `compacts`, a run is extended by the same duration until it has included a compaction.
    """

    metric: Metric
    rounds: int
    seconds: float
    compacts: bool = False


class Settings(NamedTuple):
    """The options that all tables share. `rounds` and `seconds` override each row's default."""

    systems: list[str]
    rounds: int | None
    seconds: float | None
    max_idle_cpu_percent: float
    history_versions: int


class Contender(NamedTuple):
    """A system, one of its clients, and the function that measures one run with that client."""

    system: str
    client: str
    run: Callable[[], Run]


def run_rounds(contenders: Sequence[Contender], rounds: int, guard: IdleGuard) -> list[Series]:
    """Run each contender once per round, in an order that changes between rounds."""
    series = {contender: Series(contender.system, contender.client) for contender in contenders}
    order = list(contenders)
    for number in range(rounds):
        # Rotation alone would always run a contender after the same predecessor.
        is_reversed = number % 2 == 1 and len(order) > 2
        for contender in reversed(order) if is_reversed else order:
            run, idle_cpu_percent = guard.measure(contender.system, contender.run)
            series[contender].add(run, idle_cpu_percent)
        order = order[1:] + order[:1]
    return list(series.values())
