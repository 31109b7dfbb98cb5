"""Formats the results of `dkvctl bench`, as JSON or as tables and histograms."""

from typing import Any

from rich.console import Console
from rich.table import Table

from dkv_actors.core.messages.address import ACTOR_NAMES
from dkv_cli.output import format_bar
from dkv_services.check.bench.costs import STAGES as THREAD_GROUPS
from dkv_services.check.bench.costs import NodeCost, highest_revision
from dkv_services.check.bench.latency import LatencyHistogram
from dkv_services.check.bench.runner import Measurement
from dkv_services.formatting.json_values import JsonObject
from dkv_services.formatting.text import format_duration

_MAX_BARS = 16
_BAR_WIDTH = 40
_PERCENTILES = (("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999))


def report_to_json(plan: dict[str, Any], measurement: Measurement) -> JsonObject:
    """Return the JSON report.

    Its "all" field also counts the operations outside the measured period: those of the warm-up,
    and those that were still in flight at the end.
    """
    result = measurement.result
    operations = result.puts.count + result.gets.count
    return {
        "plan": plan,
        "seconds": round(result.seconds, 6),
        "interrupted": measurement.interrupted,
        "operations": operations,
        "per_second": _rate(operations, result.seconds),
        "puts": _histogram_to_json(result.puts, result.seconds),
        "gets": _histogram_to_json(result.gets, result.seconds),
        "errors": result.errors,
        "unknown_puts": result.unknown_puts,  # Puts that may or may not have been applied.
        "late_answers": result.late_replies,  # Replies that arrived after their deadline.
        "moved_connections": result.moved_connections,  # Switches to another node.
        "all": {"puts": result.total_puts, "gets": result.total_gets},
        "revision": {
            "before": highest_revision(measurement.before),
            "after": highest_revision(measurement.after),
        },
        "client_us": {
            "thread": _per_operation(result.thread_us, operations),
            "process": _per_operation(result.process_us, operations),
        },
        "nodes": {
            name: None if cost is None else _cost_to_json(cost)
            for name, cost in measurement.costs.items()
        },
    }


def _histogram_to_json(histogram: LatencyHistogram, seconds: float) -> JsonObject:
    percentiles = {
        f"{name}_us": histogram.percentile_us(fraction) for name, fraction in _PERCENTILES
    }
    return {
        "count": histogram.count,
        "per_second": _rate(histogram.count, seconds),
        "mean_us": round(histogram.mean_us, 1),
        **percentiles,
        "max_us": histogram.max_us,
        "histogram": {str(start): count for start, _end, count in histogram.buckets()},
    }


def _cost_to_json(cost: NodeCost) -> JsonObject:
    fields = cost._asdict()
    for name in ("cpu_us_per_op", "turns_per_entry"):
        if fields[name]:
            fields[name] = {k: round(v, 2) for k, v in fields[name].items()}
    return {k: round(v, 2) if isinstance(v, float) else v for k, v in fields.items()}


def _rate(count: int, seconds: float) -> float:
    return round(count / seconds, 1) if seconds else 0.0


def _per_operation(us: int, count: int) -> float | None:
    return round(us / count, 2) if count else None


def format_report(report: JsonObject, measurement: Measurement, *, stages: bool) -> str:
    """Format the result of `report_to_json` as text."""
    console = Console(highlight=False, markup=False, emoji=False, soft_wrap=True)
    with console.capture() as captured:
        console.print(_format_summary(report))
        console.print(_latency_table(report))
        for name, latencies in (("put", measurement.result.puts), ("get", measurement.result.gets)):
            if latencies.count:
                console.print(f"\n{name} latency distribution")
                for line in format_histogram(latencies):
                    console.print(line)
        console.print()
        console.print(_cpu_table(report))
        if stages:
            console.print()
            console.print(_log_statistics_table(report))
        for line in _format_problems(report):
            console.print(line)
    return captured.get().rstrip()


def _format_summary(report: JsonObject) -> str:
    plan = report["plan"]
    load = f"{plan['outstanding']} in flight on {plan['clients']} connection"
    load += "s" if plan["clients"] > 1 else ""
    load += ", no batching" if plan["no_batching"] else ""
    return (
        f"{report['operations']:,} operations in {report['seconds']:.2f} s: "
        f"{report['per_second']:,.0f} per second ({load})"
    )


def _latency_table(report: JsonObject) -> Table:
    table = _create_table(
        "", "per second", "mean", *(name for name, _fraction in _PERCENTILES), "max"
    )
    for kind in ("puts", "gets"):
        stats = report[kind]
        if stats["count"]:
            percentiles = (format_duration(stats[f"{name}_us"]) for name, _fraction in _PERCENTILES)
            mean = format_duration(stats["mean_us"])
            longest = format_duration(stats["max_us"])
            table.add_row(kind, f"{stats['per_second']:,.0f}", mean, *percentiles, longest)
    return table


def format_histogram(histogram: LatencyHistogram) -> list[str]:
    """Return the lines of a bar chart with a logarithmic latency axis."""
    bars = histogram.bars(_MAX_BARS)
    max_count = max((bar.operations for bar in bars), default=1)
    return [
        f"{format_duration(start):>9} – {format_duration(end):<9} {count:>9,}  "
        f"{format_bar(count / max_count, _BAR_WIDTH)}".rstrip()
        for start, end, count in bars
    ]


def _cpu_table(report: JsonObject) -> Table:
    """Tabulate the CPU time per operation, for this client and each node."""
    table = _create_table("CPU per operation (us)", "total", *THREAD_GROUPS)
    client = report["client_us"]
    if client["thread"] is not None:
        io_us = client["process"] - client["thread"]
        thread = f"{client['thread']:.1f}"
        table.add_row("this client", f"{client['process']:.1f}", thread, f"{io_us:.1f}")
    for name, cost in report["nodes"].items():
        cpu_us = cost and cost["cpu_us_per_op"]
        cells = (
            [f"{cpu_us[group]:.1f}" for group in ("process", *THREAD_GROUPS)]
            if cpu_us
            else ["?"] * 3
        )
        table.add_row(f"{name} {cost['role']}" if cost else name, *cells)
    return table


def _log_statistics_table(report: JsonObject) -> Table:
    """Tabulate each node's log entries, disk syncs and actor turns."""
    costs = {name: cost for name, cost in report["nodes"].items() if cost is not None}
    table = _create_table("stages", *(f"{name} {cost['role']}" for name, cost in costs.items()))
    rows: list[tuple[str, list[float | None]]] = [
        ("log entries", [cost["entries"] for cost in costs.values()]),
        ("commands per entry", [cost["commands_per_entry"] for cost in costs.values()]),
        ("fsyncs per entry", [cost["syncs_per_entry"] for cost in costs.values()]),
        ("fsync time (us)", [cost["us_per_sync"] for cost in costs.values()]),
    ]
    for actor in ACTOR_NAMES:
        turns = [(cost["turns_per_entry"] or {}).get(actor) for cost in costs.values()]
        rows.append((f"{actor} actor batches per entry", turns))
    for heading, values in rows:
        table.add_row(heading, *map(_format_number, values))
    return table


def _format_number(value: float | None) -> str:
    if value is None:
        return "?"
    return f"{value:.2f}" if isinstance(value, float) and value < 100 else f"{value:,.0f}"


def _format_problems(report: JsonObject) -> list[str]:
    lines = []
    if report["errors"]:
        counts = ", ".join(f"{code} {count:,}" for code, count in report["errors"].items())
        lines.append(f"errors: {counts}")
    if report["unknown_puts"]:
        lines.append(f"{report['unknown_puts']:,} puts may or may not have been applied")
    if report["late_answers"]:
        lines.append(
            f"{report['late_answers']:,} responses arrived after their request had timed out"
        )
    if report["moved_connections"]:
        lines.append(f"reconnections to a different node: {report['moved_connections']:,}")
    unknown = [name for name, cost in report["nodes"].items() if cost is None]
    if unknown:
        names = ", ".join(unknown)
        lines.append(
            f"CPU usage is unavailable for {names} (unreachable or restarted during the benchmark)"
        )
    return ["", *lines] if lines else []


def _create_table(*headings: str) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for number, heading in enumerate(headings):
        table.add_column(heading, justify="right" if number else "left", no_wrap=True)
    return table
