"""Aggregation of benchmark runs into medians, ratios and tables.

Ratios are computed within each round before taking the median, so that a temporary slowdown of the
machine cancels out. Every ratio is a cost: above 1 is worse than the baseline, also for throughput.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from statistics import median
from typing import NamedTuple

from benchmarks.harness.workloads import percentile

# With fewer samples, less than five of them would be above the 99th percentile.
MIN_P99_SAMPLES = 500
SYSTEM_LABELS = {"dkv": "dkv", "port": "etcd port", "etcd": "etcd"}


class Metric(StrEnum):
    """What a row compares. The value is the unit in the table."""

    MEDIAN_MS = "ms"
    MEAN_MS = "ms (mean)"
    PER_SECOND = "ops/s"
    P99_MS = "ms (p99)"


class Run(NamedTuple):
    """One system's result in one round.

    Attributes:
        value: The value of the row's metric.
        latencies_ms: The latency of each operation.
        cpu_us: The CPU time of all nodes per operation, if it was measured.
        client_cpu_us: The same for the client.
        latencies_ms_by_operation: The only result of a mixed load; see `Series.pool_p99`.
    """

    value: float
    latencies_ms: Sequence[float] = ()
    cpu_us: float | None = None
    client_cpu_us: float | None = None
    latencies_ms_by_operation: Mapping[str, Sequence[float]] = {}


@dataclass
class Series:
    """The runs of one system with one client, and the highest CPU use of an idle system in them."""

    system: str
    client: str
    runs: list[Run] = field(default_factory=list)
    idle_cpu_percent: float = 0.0

    def add(self, run: Run, idle_cpu_percent: float) -> None:
        self.runs.append(run)
        self.idle_cpu_percent = max(self.idle_cpu_percent, idle_cpu_percent)

    def pool_p99(self, operation: str) -> Run:
        """Merge the runs of a mixed load into one, whose value is the p99 of `operation`."""
        latencies_ms = [ms for run in self.runs for ms in run.latencies_ms_by_operation[operation]]
        return Run(percentile(sorted(latencies_ms), 0.99), latencies_ms)


@dataclass(frozen=True)
class Summary:
    """One system's results in a row. The field names appear in the JSON report.

    Attributes:
        client: The system's fastest client.
        values: The value of the row's metric in each round.
        samples: The number of latencies in all rounds together.
        p99_ms: The 99th percentile of those latencies, or None if there are too few.
        cpu_us: The median CPU time of all nodes per operation.
        client_cpu_us: The same for the client.
        idle_cpu_percent: The highest CPU use of another system during any of the runs.
    """

    client: str
    values: list[float]
    samples: int
    p99_ms: float | None
    cpu_us: float | None
    client_cpu_us: float | None
    idle_cpu_percent: float

    @property
    def value(self) -> float:
        return median(self.values)


@dataclass(frozen=True)
class Row:
    """The results of one workload, by system. The field names appear in the JSON report."""

    name: str
    description: str
    metric: Metric
    systems: dict[str, Summary]

    def cost_ratio(self, system: str, baseline: str) -> float:
        """Return the median over the rounds of the cost of `system` relative to `baseline`."""
        pairs = zip(self.systems[system].values, self.systems[baseline].values, strict=True)
        return median(_cost(self.metric, own) / _cost(self.metric, other) for own, other in pairs)


def _cost(metric: Metric, value: float) -> float:
    return 1 / value if metric is Metric.PER_SECOND else value


def build_row(name: str, description: str, metric: Metric, all_series: Iterable[Series]) -> Row:
    """Summarise a workload's runs. A system with several clients is judged by its fastest."""
    systems: dict[str, Summary] = {}
    for series in all_series:
        summary = _summarize(series)
        best = systems.get(series.system)
        if best is None or _cost(metric, summary.value) < _cost(metric, best.value):
            systems[series.system] = summary
    return Row(name, description, metric, systems)


def _summarize(series: Series) -> Summary:
    # The samples are pooled, because a median of each round's p99 would hide rare stalls.
    latencies_ms = [latency for run in series.runs for latency in run.latencies_ms]
    return Summary(
        client=series.client,
        values=[run.value for run in series.runs],
        samples=len(latencies_ms),
        p99_ms=p99_ms(latencies_ms),
        cpu_us=_median_if_measured([run.cpu_us for run in series.runs]),
        client_cpu_us=_median_if_measured([run.client_cpu_us for run in series.runs]),
        idle_cpu_percent=series.idle_cpu_percent,
    )


def p99_ms(latencies_ms: list[float]) -> float | None:
    """Return the 99th percentile, or None if there are too few samples."""
    return percentile(sorted(latencies_ms), 0.99) if len(latencies_ms) >= MIN_P99_SAMPLES else None


def _median_if_measured(values: list[float | None]) -> float | None:
    return None if None in values else median(values)


def format_comparison(rows: Iterable[Row], system: str, baseline: str) -> str:
    """Format the rows that `system` has run as a Markdown table, with its losses in bold."""
    labels = [SYSTEM_LABELS[system], SYSTEM_LABELS[baseline]]
    header = ["Workload", "Unit", *labels, "Cost ratio", *(f"{label} p99 (ms)" for label in labels)]
    lines = []
    for row in rows:
        if system in row.systems:
            summaries = [row.systems[system], row.systems.get(baseline)]
            p99s = [format_number(summary.p99_ms if summary else None) for summary in summaries]
            ratio = _format_ratio(row, system, baseline)
            lines.append([*_format_values(row, [system, baseline]), ratio, *p99s])
    return format_markdown(header, lines)


def format_side_by_side(rows: Iterable[Row], systems: list[str], baseline: str) -> str:
    """Like `format_comparison`, but for several systems, and without the columns for p99."""
    labels = [SYSTEM_LABELS[system] for system in systems]
    header = ["Workload", "Unit", *labels, SYSTEM_LABELS[baseline]]
    header += [f"Cost ratio, {label}" for label in labels]
    lines = [
        _format_values(row, [*systems, baseline])
        + [_format_ratio(row, system, baseline) for system in systems]
        for row in rows
    ]
    return format_markdown(header, lines)


def _format_values(row: Row, systems: list[str]) -> list[str]:
    values = [row.systems[system].value if system in row.systems else None for system in systems]
    return [f"`{row.name}`: {row.description}", row.metric, *map(format_number, values)]


def _format_ratio(row: Row, system: str, baseline: str) -> str:
    if not {system, baseline} <= row.systems.keys():
        return format_number(None)
    ratio = round(row.cost_ratio(system, baseline), 2)
    return f"**{format_number(ratio)}**" if ratio > 1 else format_number(ratio)


def format_markdown(header: list[str], rows: list[list[str]]) -> str:
    """Format a Markdown table with two columns of text, followed by columns of numbers."""
    lines = [header, ["---", "---", *["--:"] * (len(header) - 2)], *rows]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def format_number(value: float | None) -> str:
    """Format a result with about three significant digits, or a missing one as a dash."""
    if value is None:
        return "–"
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def format_table(rows: Sequence[Sequence[str]], left_aligned: int = 1) -> str:
    """Format a table. The first `left_aligned` columns are left-aligned, the rest right-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join(
        "  ".join(
            cell.ljust(width) if index < left_aligned else cell.rjust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    )
