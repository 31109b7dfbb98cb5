"""Compare dkv's work queue with the previous release and with other Python queues.

A row is KIND:WORKERSxSLOTS. Jobs have 100 bytes, and handlers do nothing. The kinds are:

    drain     async workers, or RQ's processes, work off a backlog
    blocking  the same with dkv's blocking worker
    processes `drain` with `dkvctl queue work`, whose SLOTS are processes, as are RQ's and Celery's
    django    the same with `manage.py dkv_worker`, also with `keep_results`
    latency   from the call of `put` to an idle worker's handler, with a job every 50 ms
    put       producers instead of workers, with SLOTS calls in flight each
    versions  the versions of history that a job leaves in a busy queue
    backlog   `drain` with many waiting or delayed jobs, against a small backlog
    status    Python's `status` on those queues, against a whole run of `dkvctl get`

The last two use only dkv3, or else dkv1. The systems are:

    dkv3, dkv1            this tree, on three secured nodes or one
    previous3, previous1  the previous release's nodes and client, from git
    pgqueuer              on PostgreSQL, limited to as many slots, but at least two; so in
                          `drain:1x2`, it holds as many jobs as dkv
    procrastinate         on PostgreSQL
    rq                    on Redis with `appendfsync always`; with one slot, or with processes
    celery                on the same; only in rows of processes
    django-tasks-db       on PostgreSQL; only in rows of django

Every system syncs each write, and starts without data or history. Each peer has one server, on
plain TCP. The output begins with all versions and settings. Each worker has its own connection, and
except for RQ's and commands, a system's workers share one process with asyncio's default loop.

Figures are medians of rounds in which the systems take turns. Ratios are taken within a round.
"""

import argparse
import sys
import time
from contextlib import ExitStack
from statistics import median

from benchmarks.harness import cleanup, idle, machine
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.machine import SetupError
from benchmarks.harness.processes import StartupError
from benchmarks.harness.results import Series, format_number, format_table
from benchmarks.harness.rounds import run_rounds
from benchmarks.queues import rows
from benchmarks.queues.systems import DKV_SYSTEMS, PEERS, start_system

# The large queues come last, so that their keys do not affect the other rows.
_DEFAULT_ROWS = (
    *("drain:1x1", "drain:1x2", "drain:8x1", "drain:64x1", "drain:1x64"),
    *("blocking:1x1", "blocking:1x64"),
    *("processes:1x1", "processes:1x4", "django:1x1", "django:1x4"),
    *("latency:8x1", "put:8x1", "versions:1x64", "backlog:1x1", "backlog:1x64", "status"),
)


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.queues",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    systems = [*DKV_SYSTEMS, *PEERS]
    add = parser.add_argument
    add("--rows", nargs="+", default=_DEFAULT_ROWS, help=f"default: {' '.join(_DEFAULT_ROWS)}")
    add("--systems", nargs="+", default=systems, choices=systems, metavar="SYSTEM")
    add("--rounds", type=int, default=5)
    add("--seconds", type=float, default=0.7, help="duration of each run (default: %(default)g)")
    add("--large", type=int, default=100_000, metavar="JOBS", help="size of the large queues")
    add("--peer-python", default=sys.executable, help="an interpreter with the peers' packages")
    add(
        "--max-idle-cpu",
        type=float,
        default=idle.DEFAULT_LIMIT_PERCENT,
        metavar="PERCENT",
        help="share of one core that a system may use without load (default: %(default)g)",
    )
    args = parser.parse_args()
    if min(args.rounds, args.seconds, args.large) <= 0:
        parser.error("--rounds, --seconds and --large must be positive")
    try:
        args.rows = [rows.parse_row(name) for name in args.rows]
    except ValueError as error:
        parser.error(str(error))
    return args


def _format_row(row: rows.Row, all_series: list[Series], ratios: list[tuple[str, str]]) -> str:
    def summarize(values: list[float]) -> list[str]:
        return [format_number(function(values)) for function in (median, min, max)]

    values = {series.client: [run.value for run in series.runs] for series in all_series}
    title = f"{row.name} ({rows.UNITS[row.kind]})"
    lines = [[title, "median", "lowest", "highest", "server us/job", "client us/job"]]
    for series in all_series:
        costs = zip(*((run.cpu_us, run.client_cpu_us) for run in series.runs), strict=True)
        cpu = [format_number(None if None in each else median(each)) for each in costs]
        lines.append([f"  {series.client}", *summarize(values[series.client]), *cpu])
    for own, other in ratios:
        quotients = [a / b for a, b in zip(values[own], values[other], strict=True)]
        lines.append([f"  {own} / {other}", *summarize(quotients), "", ""])
    return format_table(lines)


def _compare(stack: ExitStack, args: argparse.Namespace) -> None:
    print(f"commit {machine.commit()}; {machine.describe(cleanup.create_scratch_directory(stack))}")
    systems = {}
    for name in dict.fromkeys(args.systems):
        systems[name] = start_system(stack, name, args.peer_python)
        print(f"{name}: {systems[name].server.description}", flush=True)
    guard = idle.IdleGuard({name: each.pids for name, each in systems.items()}, args.max_idle_cpu)
    for row in args.rows:
        contenders, ratios = rows.plan(row, systems, args.seconds, args.large)
        if contenders:
            all_series = run_rounds(contenders, args.rounds, guard)
            print(f"\n{_format_row(row, all_series, ratios)}", flush=True)
        else:
            print(f"\n{row.name}: none of these systems runs this row", flush=True)


def main() -> None:
    args = _parse_arguments()
    machine.raise_open_file_limit()
    start_s = time.monotonic()
    try:
        with ExitStack() as stack:
            _compare(stack, args)
    except (SetupError, StartupError, RunFailedError, idle.NotIdleError) as error:
        sys.exit(str(error))
    print(f"\n{args.rounds} rounds in {time.monotonic() - start_s:.0f} s")


if __name__ == "__main__":
    cleanup.run(main)
