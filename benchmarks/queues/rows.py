"""The rows of the comparison: which systems take turns in each, and which ratios it shows."""

import re
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from benchmarks.harness.results import Run
from benchmarks.harness.rounds import Contender
from benchmarks.queues.systems import PEERS, System
from benchmarks.queues.workloads import WARM_UP_S, Load

UNITS = {
    "drain": "jobs/s",
    "blocking": "jobs/s",
    "processes": "jobs/s",
    "django": "jobs/s",
    "put": "jobs/s",
    "latency": "ms",
    "versions": "per job",
    "backlog": "jobs/s",
    "status": "ms",
}
# For the kinds of row whose workers are commands, the library of each system that has one.
_COMMANDS = {
    "processes": {
        "dkv3": "dkv_command:QueueWork",
        "dkv1": "dkv_command:QueueWork",
        "rq": "peers:Rq",
        "celery": "celery_command:Celery",
    },
    "django": {
        "dkv1": "django_commands:DkvWorker",
        "django-tasks-db": "django_commands:DatabaseWorker",
    },
}
_KEEP_RESULTS_S = 600
_FIRST_GUESS_PER_S = 1_000
_BACKLOG_MARGIN = 1.5


class Row(NamedTuple):
    """A kind of measurement, with its number of workers or producers, and the slots of each."""

    name: str
    kind: str
    clients: int
    slots: int


class Comparison(NamedTuple):
    """A row's contenders, and its ratios as pairs of their labels, which are in `client`."""

    contenders: list[Contender]
    ratios: list[tuple[str, str]]


def parse_row(name: str) -> Row:
    """Parse KIND[:CLIENTSxSLOTS], or raise `ValueError`."""
    match = re.fullmatch(r"(\w+)(?::([1-9]\d*)x([1-9]\d*))?", name)
    if not match or match[1] not in UNITS:
        raise ValueError(f"{name!r} is not a row; use KIND:WORKERSxSLOTS with one of {[*UNITS]}")
    return Row(name, match[1], int(match[2] or 1), int(match[3] or 1))


def plan(row: Row, systems: Mapping[str, System], seconds: float, large: int) -> Comparison:
    """Choose the systems that can run a row. `large` is the number of jobs in a large queue."""
    if row.kind in ("backlog", "status"):
        system = systems.get("dkv3") or systems.get("dkv1")
        return _plan_large(row, system, seconds, large) if system else Comparison([], [])
    workload = "drain" if row.kind in ("blocking", *_COMMANDS) else row.kind
    contenders = [
        Contender(name, name, _Runner(system, workload, library, _fit(row, name), seconds))
        for name, system in systems.items()
        if (library := _choose_library(row, name))
    ]
    pairs = [("dkv3", "previous3"), *(("dkv1", other) for other in ("previous1", *PEERS))]
    if row.kind == "django" and "dkv1" in systems:
        label, library = "dkv1, keep_results", _COMMANDS["django"]["dkv1"]
        run = _Runner(
            systems["dkv1"], workload, library, row, seconds, keep_results=_KEEP_RESULTS_S
        )
        contenders.append(Contender("dkv1", label, run))
        pairs += [(label, "dkv1"), (label, "django-tasks-db")]
    names = [contender.client for contender in contenders]
    return Comparison(contenders, [pair for pair in pairs if set(pair) <= set(names)])


def _fit(row: Row, system: str) -> Row:
    """Give RQ, which has a worker for each process, as many processes as the others."""
    return row._replace(clients=row.clients * row.slots, slots=1) if system == "rq" else row


def _choose_library(row: Row, system: str) -> str | None:
    if row.kind in _COMMANDS:
        return _COMMANDS[row.kind].get(system)
    if system in ("celery", "django-tasks-db"):
        return None
    if system not in PEERS:
        return "dkv:BlockingDkv" if row.kind == "blocking" else "dkv:Dkv"
    if row.kind in ("blocking", "versions") or (system == "rq" and row.slots > 1):
        return None
    return f"peers:{system.title()}"


def _plan_large(row: Row, system: System, seconds: float, large: int) -> Comparison:
    workload = "drain" if row.kind == "backlog" else "status"
    runner = partial(_Runner, system, workload, "dkv:Dkv", row, seconds)
    runs: dict[str, Callable[[], Run]] = {
        f"{system.name}, {large:,} {state}": runner(**{state: large})
        for state in ("waiting", "delayed")
    }
    baseline = system.name if row.kind == "backlog" else "dkvctl get"
    ratios = [(label, baseline) for label in runs]
    runs[baseline] = runner() if row.kind == "backlog" else partial(_time_dkvctl_get, system)
    return Comparison([Contender(system.name, *run) for run in runs.items()], ratios)


class _Runner:
    """Measures one contender. Its backlog is only as large as its last run suggests."""

    def __init__(
        self, system: System, workload: str, library: str, row: Row, seconds: float, **options: int
    ) -> None:
        self._run = partial(system.run, workload, library, **options)
        backlog = round(_FIRST_GUESS_PER_S * (WARM_UP_S + seconds)) + 64 * row.slots
        self._load = Load(row.clients, row.slots, seconds, backlog, system.server.pids)

    def __call__(self) -> Run:
        while not (result := self._run(self._load)):
            self._load = self._load._replace(backlog=3 * self._load.backlog)
        self._load = self._load._replace(backlog=round(_BACKLOG_MARGIN * result.used_jobs))
        return Run(result.value, (), result.server_cpu_us, result.client_cpu_us)


def _time_dkvctl_get(system: System) -> Run:
    address = dict(system.server.address)
    options = [f"--endpoint={address.pop('endpoints')[0]}"]
    options += [f"--{name}={path}" for name, path in address.items()]
    command = [sys.executable, "-c", "from dkv_cli.ctl.main import main; main()", *options]
    subprocess.run([*command, "put", "key", "value"], check=True, stdout=subprocess.DEVNULL)
    start_s = time.monotonic()
    subprocess.run([*command, "get", "key"], check=True, stdout=subprocess.DEVNULL)
    return Run((time.monotonic() - start_s) * 1e3)
