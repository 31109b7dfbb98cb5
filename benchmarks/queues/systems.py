"""Starts each system's servers and its driver. Every server syncs each write."""

import compileall
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from glob import glob
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.harness import cleanup, machine
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.machine import SetupError
from benchmarks.harness.processes import Processes
from benchmarks.queues.workloads import Load, Result
from tests.support.processes import releases
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

# The number is that of the nodes.
DKV_SYSTEMS = ("dkv3", "previous3", "dkv1", "previous1")
PEERS = {
    "pgqueuer": "asyncpg; max_concurrent_tasks is the slots, but at least 2, and batch_size half "
    "of that, but at most 10; it acknowledges later, in batches",
    "procrastinate": "psycopg, with a connection per slot, up to 10; concurrency is the slots",
    "rq": "a process per worker, with one slot; SimpleWorker, which does not fork; result_ttl=0",
    "celery": "the prefork pool, with late acks, no results, and the default prefetch of 4",
    "django-tasks-db": "a db_worker per process, with a persistent connection; it keeps results",
}
_POSTGRES_SETTINGS = ("fsync=on", "synchronous_commit=on", "max_connections=300")
_REDIS_SETTINGS = ("--appendonly", "yes", "--appendfsync", "always")
_HOST = "127.0.0.1"


class Server(NamedTuple):
    """A running server or cluster. `address` is what its library needs to connect."""

    description: str
    address: Any
    pids: list[int]


class System:
    """A server, and a driver that imports dkv from `source`, until `stack` closes."""

    def __init__(
        self, stack: ExitStack, name: str, server: Server, python: str, source: Path
    ) -> None:
        self.name = name
        self.server = server
        self._driver = subprocess.Popen(
            [python, "-P", "-m", "benchmarks.queues.driver"],
            env=os.environ | {"PYTHONPATH": f"{releases.python_path_for(source)}:{machine.ROOT}"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        stack.enter_context(self._driver)
        stack.callback(self._kill_driver)

    @property
    def pids(self) -> list[int]:
        return [*self.server.pids, self._driver.pid]

    def run(self, workload: str, library: str, load: Load, **options: int) -> Result | None:
        """Call a function of `workloads` in the driver, with a class such as "dkv:Dkv"."""
        assert self._driver.stdout
        request = [workload, library, {"server": self.server.address, **options}, load]
        print(json.dumps(request), file=self._driver.stdin, flush=True)
        if not (line := self._driver.stdout.readline()):
            raise RunFailedError(f"could not measure {self.name}: see the error above")
        result = json.loads(line)
        return result and Result(*result)

    def _kill_driver(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._driver.pid, signal.SIGKILL)  # The group includes the workers.


def start_system(stack: ExitStack, name: str, peer_python: str) -> System:
    """Start one of `DKV_SYSTEMS` or `PEERS`, or raise `SetupError`."""
    directory = cleanup.create_scratch_directory(stack)
    if name in DKV_SYSTEMS:
        source = machine.ROOT if name.startswith("dkv") else _extract_previous_release(directory)
        server = _start_dkv(stack, directory, source, int(name[-1]))
        return System(stack, name, server, sys.executable, source)
    script = f"from importlib.metadata import version; print(version({name!r}))"
    version = subprocess.run([peer_python, "-c", script], capture_output=True, text=True)
    if version.returncode:
        raise SetupError(f"{peer_python} lacks {name}; `make bench-queues` installs it")
    server = (_start_redis if name in ("rq", "celery") else _start_postgres)(stack, directory)
    description = f"{version.stdout.strip()}; {PEERS[name]}. {server.description}"
    return System(stack, name, server._replace(description=description), peer_python, machine.ROOT)


def _extract_previous_release(directory: Path) -> Path:
    if not releases.has_commit(releases.PREVIOUS_RELEASE):
        raise SetupError(f"git lacks the previous release, commit {releases.PREVIOUS_RELEASE}")
    source = releases.extract_commit(releases.PREVIOUS_RELEASE, directory / "source")
    compileall.compile_dir(source / "dkv", quiet=2)
    return source


def _start_dkv(stack: ExitStack, directory: Path, source: Path, size: int) -> Server:
    cluster = stack.enter_context(Cluster(directory / "cluster", size))
    releases.use_source(cluster, source)
    cluster.serve()
    address = {name: str(path) for name, path in cluster.client_options().items()}
    version = _read_output(*releases.node_command_for(source), "--version")
    return Server(
        f"{version}; {size} secured node{'s' * (size > 1)} with default options",
        address | {"endpoints": cluster.endpoints(cluster.leader())},
        [process.pid for process in cluster.processes.values()],
    )


def _start_postgres(stack: ExitStack, directory: Path) -> Server:
    debian_bin = max(glob("/usr/lib/postgresql/*/bin"), default="")
    initdb = _find_program("initdb", os.environ.get("POSTGRES_BIN", ""), debian_bin)
    postgres = str(Path(initdb).resolve().with_name("postgres"))
    processes = Processes(directory / "server")
    stack.callback(processes.kill)
    as_user = []
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
        as_user = ["setpriv", "--reuid=nobody"]
        for path in (directory, processes.directory):
            shutil.chown(path, "nobody")
    data = processes.directory / "data"
    options = ["--no-sync", "--auth=trust", "--username=bench", "--encoding=UTF8"]
    _read_output(*as_user, initdb, *options, str(data), cwd=directory)
    (port,) = free_ports(1)
    settings = [f"--{setting}" for setting in _POSTGRES_SETTINGS]
    listen = ["-h", _HOST, "-p", str(port), "-k", ""]
    processes.start("postgres", [*as_user, postgres, "-D", str(data), *listen, *settings])
    stack.callback(_stop_postgres, processes.pid("postgres"))
    processes.wait_until(lambda: "ready" in (data / "postmaster.pid").read_text(), "it is ready")
    description = f"{_read_output(postgres, '--version')}; {', '.join(_POSTGRES_SETTINGS)}"
    return Server(description, f"postgresql://bench@{_HOST}:{port}/postgres", processes.pids)


def _stop_postgres(pid: int) -> None:
    """Unlike SIGKILL, this makes it end its children and free its shared memory."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGQUIT)
    wait_until(lambda: not machine.is_running(pid), "PostgreSQL stops")


def _start_redis(stack: ExitStack, directory: Path) -> Server:
    def is_listening() -> bool:
        with socket.create_connection((_HOST, port)):
            return True

    program = _find_program("redis-server")
    processes = Processes(directory / "server")
    stack.callback(processes.kill)
    (port,) = free_ports(1)
    listen = ["--bind", _HOST, "--port", str(port)]
    processes.start("redis", [program, *listen, "--save", "", *_REDIS_SETTINGS])
    processes.wait_until(is_listening, "Redis listens")
    version = _read_output(program, "--version").partition(" sha=")[0]
    description = f"{version}; {' '.join(_REDIS_SETTINGS)}"
    return Server(description, {"host": _HOST, "port": port}, processes.pids)


def _find_program(name: str, *directories: str) -> str:
    path = os.pathsep.join(filter(None, [*directories, os.environ["PATH"]]))
    if not (program := shutil.which(name, path=path)):
        raise SetupError(f"{name} is not on the PATH; install it, or choose other --systems")
    return program


def _read_output(*command: str, cwd: Path | None = None) -> str:
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True)
    if result.returncode:
        raise SetupError(f"{' '.join(command)} has failed: {result.stderr}")
    return result.stdout.strip()
