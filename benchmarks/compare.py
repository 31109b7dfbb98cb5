"""`make bench`: compare dkv with etcd, through the client libraries and with raw requests.

    python -m benchmarks.compare [--tables clients raw kubernetes] [--rows list put@64 ...]
        [--rounds N] [--seconds S] [--only dkv port etcd]

All systems run with the same durability guarantees, and only one is under load at a time. The
tables are printed and saved as Markdown, next to a JSON report with the result of every round. A
failure ends its table, is reported below the rows measured so far, and makes the exit code 1.
"""

import argparse
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from benchmarks import raw
from benchmarks.clients import table as clients
from benchmarks.clients.workloads import CLIENT_WORKLOADS
from benchmarks.harness import cleanup, idle, machine, results
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.machine import SetupError
from benchmarks.harness.processes import StartupError
from benchmarks.harness.results import Row
from benchmarks.harness.rounds import Settings
from benchmarks.harness.workloads import KUBERNETES_WORKLOADS, OPTIONAL_WORKLOADS, WORKLOADS
from tests.support.privileges import drop_capabilities

_TABLES = ("clients", "raw", "kubernetes")
_RAW_WORKLOADS = (*WORKLOADS, *OPTIONAL_WORKLOADS)
_FAILURES = (idle.NotIdleError, RunFailedError, StartupError, ValueError, OSError)


@dataclass
class Report:
    """The results of a benchmark. The field names appear in the JSON report."""

    when: str
    commit: str
    machine: dict[str, Any]
    settings: dict[str, Any]
    kind: str = "compare"
    versions: dict[str, str] = field(default_factory=dict)
    tables: dict[str, list[Row]] = field(default_factory=lambda: {name: [] for name in _TABLES})
    failures: list[str] = field(default_factory=list)

    def collect(self, table: str, rows: Iterator[Row]) -> None:
        """Add the rows of a table while they are being measured, until one fails."""
        print(f"starting the clusters for the {table} table", flush=True)
        try:
            with closing(rows):
                for row in rows:
                    self.tables[table].append(row)
                    print(_format_progress(row), flush=True)
        except _FAILURES as error:
            self.failures.append(f"the {table} table is incomplete: {error}")
            print(self.failures[-1], file=sys.stderr)


def _format_progress(row: Row) -> str:
    values = "".join(
        f"  {system} {results.format_number(summary.value):>6}"
        for system, summary in row.systems.items()
    )
    return f"{row.name:<20}{values} {row.metric:<10} idle CPU {_max_idle_cpu_percent([row]):.1f}%"


def _max_idle_cpu_percent(rows: list[Row]) -> float:
    return max(summary.idle_cpu_percent for row in rows for summary in row.systems.values())


def format_report(report: Report) -> str:
    """Format the report as Markdown, with the tables of docs/benchmarks.md."""
    host = report.machine
    versions = ", ".join(
        f"{results.SYSTEM_LABELS[system]} {version}" for system, version in report.versions.items()
    )
    paragraphs = [
        f"Measured at {report.when} with {versions} and Python {host['python']}, on "
        f"{host['cores']} cores ({host['cpu']}).",
        "A cost ratio below 1 means that dkv is faster, also for throughput. Losses are in bold. "
        f"p99 is omitted if all rounds together have fewer than {results.MIN_P99_SAMPLES} samples.",
    ]
    sections = [
        ("Client libraries", "clients", "dkv", "etcd"),
        ("Raw requests", "raw", "dkv", "etcd"),
        ("etcd API performance", "raw", "port", "etcd"),
        ("Kubernetes' requests", "kubernetes", "port", "etcd"),
    ]
    for title, table, system, baseline in sections:
        if rows := [row for row in report.tables[table] if system in row.systems]:
            paragraphs += [
                f"### {title}",
                results.format_comparison(rows, system, baseline),
                f"No idle system used more than {_max_idle_cpu_percent(rows):.1f}% of a core "
                "during any of these runs.",
            ]
    if not host["flushes_counted"]:
        paragraphs.append("This disk has no flush counter, so durability was not verified.")
    paragraphs += [f"**FAILED:** {failure}" for failure in report.failures]
    return "\n\n".join(paragraphs) + "\n"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compare")
    parser.add_argument("--tables", nargs="+", choices=_TABLES, default=_TABLES)
    parser.add_argument(
        "--rows",
        nargs="+",
        choices=[
            workload.name
            for workload in (*CLIENT_WORKLOADS, *_RAW_WORKLOADS, *KUBERNETES_WORKLOADS)
        ],
        default=[
            workload.name for workload in (*CLIENT_WORKLOADS, *WORKLOADS, *KUBERNETES_WORKLOADS)
        ],
        metavar="ROW",
        help="any of: %(choices)s",
    )
    parser.add_argument("--rounds", type=int, help="number of rounds (default: depends on the row)")
    parser.add_argument(
        "--seconds", type=float, help="duration of each run (default: depends on the row)"
    )
    parser.add_argument("--only", nargs="+", choices=raw.SYSTEMS, default=["dkv", "port", "etcd"])
    parser.add_argument(
        "--max-idle-cpu",
        type=float,
        default=idle.DEFAULT_LIMIT_PERCENT,
        metavar="PERCENT",
        help="share of one core that a system may use without load (default: %(default)g)",
    )
    parser.add_argument(
        "--out",
        type=Path,
        default=machine.ROOT / "build" / "bench.json",
        help="the JSON report; the tables are saved next to it, with the suffix .md",
    )
    args = parser.parse_args()
    if any(value is not None and value <= 0 for value in (args.rounds, args.seconds)):
        parser.error("--rounds and --seconds must be positive")
    return args


def measure(args: argparse.Namespace, directory: Path) -> Report:
    """Measure the selected tables. Each stops its clusters before the next one starts."""
    settings = Settings(args.only, args.rounds, args.seconds, args.max_idle_cpu)
    report = Report(
        when=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        commit=machine.commit(),
        machine=machine.describe(directory),
        settings=settings._asdict(),
    )
    for table, measure_table, workloads in (
        ("clients", clients.measure_table, CLIENT_WORKLOADS),
        ("raw", raw.measure_table, _RAW_WORKLOADS),
        ("kubernetes", raw.measure_kubernetes_table, KUBERNETES_WORKLOADS),
    ):
        selected = [workload for workload in workloads if workload.name in args.rows]
        if selected and table in args.tables:
            rows = measure_table(selected, settings, directory / table, report.versions)
            report.collect(table, rows)
    return report


def main() -> None:
    args = parse_arguments()
    machine.raise_open_file_limit()
    drop_capabilities()
    try:
        with ExitStack() as stack:
            report = measure(args, cleanup.create_scratch_directory(stack))
    except SetupError as error:
        sys.exit(str(error))
    if not any(report.tables.values()):
        sys.exit(1 if report.failures else "nothing to measure; check --tables, --rows and --only")
    text = format_report(report)
    print(f"\n{text}")
    machine.save(args.out, asdict(report))
    args.out.with_suffix(".md").write_text(text)
    print(f"saved {args.out} and {args.out.with_suffix('.md')}")
    if report.failures:
        sys.exit(1)


if __name__ == "__main__":
    cleanup.run(main)
