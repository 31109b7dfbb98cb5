"""Aggregation of benchmark runs into medians, ratios and tables.

A run is labelled "system/client", for example "etcd/h2load". Ratios are computed within each round
before taking the median, so that a temporary slowdown of the machine cancels out.
"""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

# Values by metric name, as in the JSON report. See `costs.measure_costs`.
Metrics = dict[str, Any]
# Metrics by workload name and run label.
Round = Mapping[str, Mapping[str, Metrics]]
# Ratios by workload name and system name. See `compute_ratios`.
Ratios = dict[str, dict[str, Metrics]]

DKV_SYSTEMS = ("dkv", "port")  # "port" is dkv through its etcd port.
# Sequential puts cannot share a disk flush, so a durable system needs at least this many.
MIN_FLUSHES_PER_PUT = 1.0


def system_name(label: str) -> str:
    return label.partition("/")[0]


def is_latency_workload(workload: str) -> bool:
    """Return whether a workload sends one request at a time and is compared by latency."""
    return workload.partition("/")[0].endswith("@1")


def compute_medians(rounds: Sequence[Round]) -> dict[str, dict[str, Metrics]]:
    """Return the median of each metric, by workload name and run label.

    Three values are not medians: "rounds" is the number of runs, "range" is the lowest and highest
    throughput, and "errors" is the total.
    """
    history: dict[str, dict[str, list[Metrics]]] = {}
    for round_results in rounds:
        for workload, runs in round_results.items():
            for label, run in runs.items():
                history.setdefault(workload, {}).setdefault(label, []).append(run)
    return {
        workload: {label: _aggregate(runs) for label, runs in runs_by_label.items()}
        for workload, runs_by_label in history.items()
    }


def _aggregate(runs: Sequence[Metrics]) -> Metrics:
    aggregate: Metrics = {}
    for name in runs[0]:
        values = [run[name] for run in runs if run.get(name) is not None]
        aggregate[name] = median(values) if values else None
    rates = [run["per_second"] for run in runs]
    errors = sum(run["errors"] for run in runs)
    return aggregate | {"rounds": len(runs), "range": [min(rates), max(rates)], "errors": errors}


def find_unsynced_systems(medians: Round) -> list[str]:
    """Return the systems that flush the disk less than once per sequential put.

    Such a system acknowledges writes before they are durable, so a comparison would be unfair. The
    result is empty if the disk has no flush counter.
    """
    flushes = {label: run.get("flushes") for label, run in medians.get("put@1", {}).items()}
    unsynced = (
        label
        for label, count in flushes.items()
        if count is not None and count < MIN_FLUSHES_PER_PUT
    )
    return sorted(set(map(system_name, unsynced)))


def best_client(medians: Round, system: str, workload: str) -> str | None:
    """Return the label of the system's run with the lowest latency or highest throughput."""
    runs = {
        label: run
        for label, run in medians.get(workload, {}).items()
        if system_name(label) == system
    }
    if is_latency_workload(workload):
        return min(runs, key=lambda label: runs[label]["p50_ms"], default=None)
    return max(runs, key=lambda label: runs[label]["per_second"], default=None)


def compute_ratios(rounds: Sequence[Round], baseline: str) -> Ratios:
    """Return dkv's results divided by those of the system `baseline`.

    In each result, "figure" is the ratio of the workload's main metric (median latency or
    throughput), "p99" is the ratio of the 99th percentiles, and "rounds" is the sample size.
    """
    medians = compute_medians(rounds)
    unsynced = find_unsynced_systems(medians)
    ratios: Ratios = {}
    for workload in medians:
        main_metric = "p50_ms" if is_latency_workload(workload) else "per_second"
        all_runs = [round_results.get(workload, {}) for round_results in rounds]
        for system in DKV_SYSTEMS:
            dkv_label = best_client(medians, system, workload)
            baseline_label = best_client(medians, baseline, workload)
            pairs = [
                (runs[dkv_label], runs[baseline_label])
                for runs in all_runs
                if dkv_label in runs and baseline_label in runs
            ]
            if not pairs or system in unsynced or baseline in unsynced:
                continue
            ratios.setdefault(workload, {})[system] = {
                "figure": _median_ratio(pairs, main_metric),
                "p99": _median_ratio(pairs, "p99_ms"),
                "rounds": len(pairs),
            }
    return ratios


def _median_ratio(pairs: Sequence[tuple[Metrics, Metrics]], metric: str) -> float:
    return round(median(run[metric] / baseline[metric] for run, baseline in pairs), 3)


def format_ratios(ratios: Ratios, baseline: str) -> str:
    rows = [[f"ratio to {baseline}", "", "dkv", "p99", "port", "p99", "rounds"]]
    for workload, systems in ratios.items():
        cells = [
            f"{systems[system][name]:.2f}" if system in systems else "-"
            for system in DKV_SYSTEMS
            for name in ("figure", "p99")
        ]
        rounds = min(ratio["rounds"] for ratio in systems.values())
        rows.append(
            [
                workload,
                "latency" if is_latency_workload(workload) else "throughput",
                *cells,
                str(rounds),
            ]
        )
    return format_table(rows, left_aligned=2)


_COLUMNS = (
    "workload",
    "system/client",
    "ops/s",
    "min..max",
    "p50 ms",
    "p99 ms",
    "max ms",
    "CPU us/op",
    "client",
    "flushes/op",
    "errors",
    "rounds",
)


def format_medians(medians: Round) -> str:
    rows = [
        (
            workload,
            label,
            f"{run['per_second']:,.0f}",
            f"{run['range'][0]:,.0f}..{run['range'][1]:,.0f}",
            f"{run['p50_ms']:.2f}",
            f"{run['p99_ms']:.2f}",
            f"{run['max_ms']:.1f}",
            f"{run['cpu_us']:.0f}",
            f"{run['client_cpu_us']:.0f}",
            "-" if run["flushes"] is None else f"{run['flushes']:.2f}",
            f"{run['errors']}",
            f"{run['rounds']}",
        )
        for workload, runs in medians.items()
        for label, run in runs.items()
    ]
    return format_table((_COLUMNS, *rows), left_aligned=2)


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
