"""Measure dkv and etcd on slow and distant links, both with the advised timeouts. Needs root.

The workloads are one put of 1.5 MB, a bulk load, and the replacement of a member's disk. Meanwhile,
a second client puts small values, one at a time. Clients have fast links, and start at the leader.
"""

import argparse
import math
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import msgspec

from benchmarks.harness import cleanup, machine
from benchmarks.links import table
from benchmarks.links.plan import (
    WORKLOADS,
    LinkCheck,
    Result,
    Settings,
    Topology,
    Trial,
    advised_timeouts,
)
from benchmarks.systems.etcd import installed_version
from tests.support.processes.namespaces import run_in_sandbox, sandbox_skip_reason

_PROGRAMS = {"dkv": ("tc",), "etcd": ("tc", "etcd", "etcdctl", "openssl")}
_LOG_TAIL_LINES = 3
_SETUP_S = 30


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.links",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--rates", nargs="+", type=float, default=[10, 100], help="what a member sends, in Mbit/s")
    add("--round-trips", nargs="+", type=float, default=[1, 150], help="between members, in ms")
    add("--sizes", nargs="+", type=int, default=[3, 5], help="members of the cluster")
    add("--workloads", nargs="+", choices=WORKLOADS, default=WORKLOADS, help="what to run")
    add("--systems", nargs="+", choices=_PROGRAMS, default=list(_PROGRAMS), help="what to measure")
    add("--rounds", type=int, default=1, help="the table shows the worst round")
    add("--bulk-seconds", type=float, default=4, help="the bulk load, in time on the leader's link")
    add("--state-seconds", type=float, default=4, help="the state to replace, in time on the link")
    add("--write-share", type=float, default=0.25, help="of the leader's link, in a replacement")
    add("--limit-seconds", type=float, default=45, help="after which a workload counts as stuck")
    add("--out", type=Path, default=machine.ROOT / "build" / "bench-links.json", help="the report")
    args = parser.parse_args()
    if min(args.sizes) < 3:
        parser.error("--sizes must be at least 3, so that a member can be replaced")
    if min(*args.rates, args.rounds, args.bulk_seconds, args.limit_seconds) <= 0:
        parser.error("--rates, --rounds, --bulk-seconds and --limit-seconds must be positive")
    return args


def _check_prerequisites(systems: list[str]) -> None:
    if reason := sandbox_skip_reason():
        sys.exit(f"this benchmark runs in a sandbox, and {reason}")
    if not Path("/dev/net/tun").exists():
        sys.exit("this benchmark needs /dev/net/tun")
    needed = {program for system in systems for program in _PROGRAMS[system]}
    if missing := sorted(program for program in needed if not shutil.which(program)):
        sys.exit(
            f"not installed: {', '.join(missing)}; tc is in iproute2, and "
            "`sh tools/install_etcd.sh build/tools/etcd` installs etcd"
        )


def _run_cluster(trial: Trial, directory: Path) -> list[Result]:
    """Run the workloads on a new cluster, up to the first one that has a problem."""
    # Each workload has three steps with a time limit. This one is for a sandbox that hangs.
    timeout_s = _SETUP_S + 3 * len(trial.workloads) * trial.settings.limit_s
    arguments = ("benchmarks.links.trial", str(directory), msgspec.json.encode(trial).decode())
    try:
        output = run_in_sandbox(*arguments, stdout=subprocess.PIPE, timeout=timeout_s).stdout
    except subprocess.TimeoutExpired as error:
        output = error.stdout or b""
    results = [msgspec.json.decode(line, type=Result) for line in output.splitlines()]
    if len(results) < len(trial.workloads) and not any(result.problem for result in results):
        workload = trial.workloads[len(results)]
        timeouts = advised_timeouts(trial.topology)
        results.append(Result(trial.system, trial.topology, workload, timeouts, problem="failed"))
    return results


def _run_trial(trial: Trial, directory: Path) -> Iterator[Result]:
    """Run all workloads and print the results. After a problem, the rest get a new cluster."""
    while trial.workloads:
        print(f"{trial.system}: {trial.topology}", flush=True)
        results = _run_cluster(trial, directory)
        if link := results[0].link:
            _print_link(link, trial.topology)
        print("\n".join(map(table.format_progress, results)), flush=True)
        if results[-1].problem:
            _print_log_tails(directory)
        shutil.rmtree(directory, ignore_errors=True)
        yield from results
        trial = msgspec.structs.replace(trial, workloads=trial.workloads[len(results) :])


def _print_link(link: LinkCheck, topology: Topology) -> None:
    is_accurate = math.isclose(link.rate_mbit, topology.rate_mbit, rel_tol=0.1) and math.isclose(
        link.round_trip_ms, topology.round_trip_ms, rel_tol=0.1, abs_tol=1
    )
    warning = "" if is_accurate else " (WARNING: not as configured; is the machine busy?)"
    print(f"  measured link: {link.rate_mbit:.1f} Mbit/s, {link.round_trip_ms:.1f} ms{warning}")


def _print_log_tails(directory: Path) -> None:
    for log in sorted(directory.glob("*.out")):
        for line in log.read_text(errors="replace").splitlines()[-_LOG_TAIL_LINES:]:
            print(f"    {log.stem}: {line[:200]}", file=sys.stderr)


def _run(args: argparse.Namespace, directory: Path) -> None:
    settings = Settings(args.bulk_seconds, args.state_seconds, args.write_share, args.limit_seconds)
    workloads = [workload for workload in WORKLOADS if workload in args.workloads]
    results: list[Result] = []
    report = {
        "kind": "links",
        "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "commit": machine.commit(),
        "etcd": installed_version() if "etcd" in args.systems else None,
        "machine": machine.describe(directory),
        "settings": {name: value for name, value in vars(args).items() if name != "out"},
    }
    matrix = product(range(args.rounds), args.rates, args.round_trips, args.sizes, args.systems)
    for _, rate_mbit, round_trip_ms, members, system in matrix:
        trial = Trial(system, Topology(members, rate_mbit, round_trip_ms), workloads, settings)
        results += _run_trial(trial, directory / "cluster")
        machine.save(args.out, report | {"results": msgspec.to_builtins(results)})
    print(f"\n{table.format_results(results)}")


def main() -> None:
    args = _parse_arguments()
    _check_prerequisites(args.systems)
    with ExitStack() as stack:
        try:
            _run(args, cleanup.create_scratch_directory(stack))
        except machine.SetupError as error:
            sys.exit(str(error))


if __name__ == "__main__":
    cleanup.run(main)
