"""Time each feature through each interface, on a small and a large input, beside etcd.

Each section has a new node of dkv for each size, and one of etcd if that has the feature. The size
is the number of keys or jobs. A tenth of that is the number of leases, settings and versions of a
hot key. A fiftieth is that of the keys to copy, apply or revoke, and a hundredth that of queues,
schedules, failing jobs and dead letters.

The figures are medians of rounds in which the interfaces take turns. A command's times include its
start. `growth` is the large input's CPU time over the small one's. The last two columns compare the
large input's times with etcd's: a command with etcdctl if that has the feature, and all else with
bare grpcio stubs. A running monitor and Django's process count as servers.
"""

import argparse
import logging
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from fnmatch import fnmatchcase
from functools import partial
from importlib.util import find_spec
from statistics import median

from benchmarks.breadth import django_tasks
from benchmarks.breadth.interfaces import PythonClients, Sample, measure, run_command
from benchmarks.breadth.rows import SECTIONS, Row, Section
from benchmarks.breadth.scene import DkvScene, EtcdScene, Scene
from benchmarks.harness import cleanup, machine
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.processes import StartupError
from benchmarks.harness.results import format_number, format_table

_MIN_SIZE = 20
_Results = dict[str, Sample]  # By interface.


def _parse_arguments() -> argparse.Namespace:
    names = (f"{name}/: {' '.join(r.name for r in each.rows)}" for name, each in SECTIONS.items())
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.breadth",
        description=__doc__,
        epilog="rows:\n  " + "\n  ".join(names),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--rows", nargs="+", default=["*"], metavar="GLOB", help="such as keys/count or 'queue/*'")
    add("--sizes", nargs=2, type=int, default=[130, 61_000], metavar=("SMALL", "LARGE"))
    add("--rounds", type=int, default=3)
    add("--seed", type=int, default=1, help="chooses the names and values")
    args = parser.parse_args()
    if args.rounds < 1 or min(args.sizes) < _MIN_SIZE:
        parser.error(f"--rounds must be positive, and --sizes at least {_MIN_SIZE}")
    for pattern in args.rows:
        if not any(_select(name, [pattern]) for name in SECTIONS):
            parser.error(f"no row matches {pattern!r}; --help lists the rows")
    return args


def _select(section: str, patterns: Sequence[str]) -> list[Row]:
    rows = SECTIONS[section].rows
    return [row for row in rows if any(fnmatchcase(f"{section}/{row.name}", p) for p in patterns)]


def _plan(
    row: Row, dkv: DkvScene, clients: PythonClients, etcd: EtcdScene | None
) -> dict[str, tuple[Scene, Callable[[], Sample]]]:
    """Return the server and the measurement of each interface that has the feature."""
    cells: dict[str, tuple[Scene, Callable[[], Sample]]] = {}

    def add(interface: str, scene: Scene, run: Callable[..., object], *arguments: object) -> None:
        cells[interface] = scene, partial(measure, scene, partial(run, *arguments))

    if row.python:
        cells["Client"] = dkv, partial(clients.measure_blocking, row.python)
        cells["AsyncClient"] = dkv, partial(clients.measure_async, row.python)
    if isinstance(row.dkvctl, str):
        add("dkvctl", dkv, run_command, dkv, row.dkvctl)
    elif row.dkvctl:
        add("dkvctl", dkv, row.dkvctl, dkv)
    if row.django:
        add("Django", dkv, django_tasks.run, dkv, row.django)
    for name, scene in ("port", dkv), ("etcd", etcd):
        if scene and row.grpc:
            add(f"{name}, grpcio", scene, row.grpc, scene.stubs, scene)
        if etcd and scene and row.etcdctl and (scene is etcd or "etcdutl" not in row.etcdctl):
            add(f"{name}, etcdctl", scene, run_command, scene, row.etcdctl)
    return cells


def _measure_section(
    section: Section, rows: list[Row], size: int, args: argparse.Namespace
) -> list[_Results]:
    with ExitStack() as stack:
        dkv = DkvScene(stack, size, args.seed, section.options)
        section.fill(dkv)
        etcd = None
        if _has_etcd() and any(row.grpc or row.etcdctl for row in rows):
            etcd = EtcdScene(stack, size, args.seed)
            section.fill(etcd)
        clients = PythonClients(dkv)
        return [_measure_row(row, _plan(row, dkv, clients, etcd), args.rounds) for row in rows]


def _measure_row(
    row: Row, cells: dict[str, tuple[Scene, Callable[[], Sample]]], rounds: int
) -> _Results:
    samples: dict[str, list[Sample]] = {interface: [] for interface in cells}
    for _ in range(rounds):
        for interface, (scene, run) in cells.items():
            if row.before:
                row.before(scene)
            samples[interface].append(run())
    return {name: Sample(*map(median, zip(*each, strict=True))) for name, each in samples.items()}


def _format_lines(name: str, small: _Results, large: _Results) -> list[list[str]]:
    def cpu_ms(sample: Sample) -> float:
        return sample.client_ms + sample.server_ms

    lines = []
    for interface, ours in large.items():
        peer = large.get("etcd, etcdctl") if interface.endswith("ctl") else None
        peer = None if interface.startswith("etcd") else peer or large.get("etcd, grpcio")
        figures = [
            *(small[interface].wall_ms, cpu_ms(small[interface]), *ours),
            cpu_ms(ours) / cpu_ms(small[interface]),
            peer and ours.wall_ms / peer.wall_ms,
            peer and cpu_ms(ours) / cpu_ms(peer),
        ]
        lines.append([name, interface, *map(format_number, figures)])
    return lines


def _has_etcd() -> bool:
    return all(map(shutil.which, ("etcd", "etcdctl", "etcdutl")))


def _compare(args: argparse.Namespace) -> None:
    print(f"commit {machine.commit()}; sizes {args.sizes}; seed {args.seed}; times in ms")
    if not _has_etcd():
        print("etcd is left out: etcd, etcdctl and etcdutl of version 3.5 must be on the PATH")
    header = ["row", "interface", "small: wall", "CPU", "large: wall", "client CPU", "server CPU"]
    header += ["growth", "wall / etcd", "CPU / etcd"]
    for name, section in SECTIONS.items():
        if not (rows := _select(name, args.rows)):
            continue
        if name == "django" and not find_spec("django"):
            print("\nDjango is left out: `make bench-breadth` installs it")
            continue
        results = [_measure_section(section, rows, size, args) for size in args.sizes]
        lines = [header]
        for row, small, large in zip(rows, *results, strict=True):
            lines += _format_lines(f"{name}/{row.name}", small, large)
        print(f"\n{format_table(lines, left_aligned=2)}", flush=True)


def main() -> None:
    args = _parse_arguments()
    logging.disable(logging.ERROR)  # Such as one for each dead letter.
    start_s = time.monotonic()
    try:
        _compare(args)
    except (machine.SetupError, StartupError, RunFailedError) as error:
        sys.exit(str(error))
    print(f"\n{args.rounds} rounds in {time.monotonic() - start_s:.0f} s")


if __name__ == "__main__":
    cleanup.run(main)
