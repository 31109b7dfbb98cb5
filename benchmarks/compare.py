"""`make bench`: compare dkv with etcd, through the client libraries and with raw requests.

    python -m benchmarks.compare [--tables sync-1ms sync-5ms clients raw] [--rows list put@64 ...]
        [--rounds N] [--seconds S] [--only dkv port etcd]

The tables `sync-1ms` and `sync-5ms` add the delays of real disks and links. They need root and
strace, and are skipped without them.

All systems run with the same durability guarantees and a full history, and only one is under load
at a time. The tables are printed and saved as Markdown, next to a JSON report with the result of
every round. A failure ends its table, is reported below the rows measured so far, and makes the
exit code 1.
"""

import argparse
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import grpc

from benchmarks import raw
from benchmarks.clients import table as clients
from benchmarks.clients.delays import Delays, find_obstacle
from benchmarks.clients.workloads import CLIENT_WORKLOADS, DELAYED_WORKLOADS
from benchmarks.harness import cleanup, idle, machine, results
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.machine import SetupError
from benchmarks.harness.processes import StartupError
from benchmarks.harness.results import Row
from benchmarks.harness.rounds import Settings
from benchmarks.harness.workloads import WORKLOADS
from dkv._errors import DkvError
from dkv_actors.core.kv.retention import DEFAULT_HISTORY_VERSIONS
from tests.support.host.privileges import drop_capabilities

_DELAYS = {"sync-1ms": Delays(1, 0.5), "sync-5ms": Delays(5, 2)}
_TABLES = {
    **dict.fromkeys(_DELAYS, DELAYED_WORKLOADS),
    "clients": CLIENT_WORKLOADS,
    "raw": WORKLOADS,
}
_ROWS = list(dict.fromkeys(row.name for rows in _TABLES.values() for row in rows))
# With less, a compaction would be smaller than one of the transactions that fill the history.
_MIN_HISTORY_VERSIONS = 1_600
_FAILURES = (
    idle.NotIdleError,
    RunFailedError,
    StartupError,
    DkvError,
    grpc.RpcError,
    ValueError,
    OSError,
)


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
    skipped: list[str] = field(default_factory=list)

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


def _format_section(title: str, table: str, rows: list[Row]) -> list[str]:
    idle_percent = _max_idle_cpu_percent(rows)
    note = f"No idle system used more than {idle_percent:.1f}% of a core during any of these runs."
    return [f"### {title}", table, note]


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
    for table, delays in _DELAYS.items():
        if rows := report.tables[table]:
            markdown = results.format_side_by_side(rows, ["dkv", "port"], "etcd")
            paragraphs += _format_section(f"With {delays}", markdown, rows)
    for title, table, system in (
        ("Client libraries", "clients", "dkv"),
        ("Raw requests", "raw", "dkv"),
        ("etcd API performance", "raw", "port"),
    ):
        if rows := [row for row in report.tables[table] if system in row.systems]:
            markdown = results.format_comparison(rows, system, "etcd")
            paragraphs += _format_section(title, markdown, rows)
    if not host["flushes_counted"]:
        paragraphs.append("This disk has no flush counter, so durability was not verified.")
    paragraphs += [f"**SKIPPED:** {reason}" for reason in report.skipped]
    paragraphs += [f"**FAILED:** {failure}" for failure in report.failures]
    return "\n\n".join(paragraphs) + "\n"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compare")
    parser.add_argument("--tables", nargs="+", choices=_TABLES, default=_TABLES)
    parser.add_argument(
        "--rows",
        nargs="+",
        choices=_ROWS,
        default=_ROWS,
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
        "--history-versions",
        type=int,
        default=DEFAULT_HISTORY_VERSIONS,
        metavar="N",
        help="old versions that each system keeps; fewer are quicker to write (default: dkv's own)",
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
    if not _MIN_HISTORY_VERSIONS <= args.history_versions <= DEFAULT_HISTORY_VERSIONS:
        parser.error(
            f"--history-versions must be from {_MIN_HISTORY_VERSIONS} to {DEFAULT_HISTORY_VERSIONS}"
        )
    return args


def measure(args: argparse.Namespace, directory: Path) -> Report:
    """Measure the selected tables. Each stops its clusters before the next one starts."""
    settings = Settings(
        args.only, args.rounds, args.seconds, args.max_idle_cpu, args.history_versions
    )
    report = Report(
        when=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        commit=machine.commit(),
        machine=machine.describe(directory),
        settings=settings._asdict(),
    )
    for table, workloads in _TABLES.items():
        selected = [workload for workload in workloads if workload.name in args.rows]
        if not selected or table not in args.tables:
            continue
        arguments = (selected, settings, directory / table, report.versions)
        if table == "raw":
            report.collect(table, raw.measure_table(*arguments))
        elif table in _DELAYS and (obstacle := find_obstacle()):
            report.skipped.append(f"the {table} table is left out, because {obstacle}")
            print(report.skipped[-1], flush=True)
        else:
            report.collect(table, clients.measure_table(*arguments, _DELAYS.get(table)))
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
        has_reason = report.failures or report.skipped
        sys.exit(1 if has_reason else "nothing to measure; check --tables, --rows and --only")
    text = format_report(report)
    print(f"\n{text}")
    machine.save(args.out, asdict(report))
    args.out.with_suffix(".md").write_text(text)
    print(f"saved {args.out} and {args.out.with_suffix('.md')}")
    if report.failures:
        sys.exit(1)


if __name__ == "__main__":
    cleanup.run(main)
