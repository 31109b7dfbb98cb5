"""The phases of the benchmark, with their measurements and checks."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Event

from benchmarks.api_server.client import Client
from benchmarks.api_server.load import Load, Outcomes, Size
from benchmarks.api_server.stores import Etcd
from benchmarks.api_server.watchers import Watcher
from benchmarks.clients.interface import require
from benchmarks.clients.port import PortStore
from benchmarks.harness import machine
from benchmarks.harness.results import p99_ms
from tests.support.etcd.api_server import ApiServer
from tests.support.external.external_commands import eventually
from tests.support.waiting import wait_until

# Kubernetes' defaults, except that it compacts only every five minutes, which a run could miss.
_API_SERVER_OPTIONS = (
    "--etcd-compaction-interval=1m --event-ttl=1h --lease-reuse-duration-seconds=60"
)
_FAULT_DELAY_S = 1  # Requests must be in flight when a fault happens.
_CATCH_UP_TIMEOUT_S = 60


@dataclass(frozen=True)
class Phase:
    """One store's results in one phase. The field names appear in the JSON report.

    Attributes:
        name: The label in the table.
        seconds: The duration, until the watchers had caught up.
        cpu_s: The CPU time of all members, including dkv's etcd ports.
        memory_mib: The resident memory of the largest member at the end, including its etcd port.
        requests: The number of successful requests to the API server.
        failures: The number of failed requests.
        p99_ms: The 99th percentile of the successful requests, or None if there are too few.
        events: The number of events that the watchers received.
    """

    name: str
    seconds: float
    cpu_s: float
    memory_mib: float
    requests: int
    failures: int
    p99_ms: float | None
    events: int


class Scenario:
    """An API server on `store`, with its files in `directory`."""

    def __init__(self, store: PortStore | Etcd, directory: Path) -> None:
        self._store = store
        self._api = ApiServer(directory, store.urls)
        self._client = Client(self._api)
        self._watchers: list[Watcher] = []
        self._members: dict[str, set[int]] = {}  # The processes of each running member.
        self._killed_cpu_s = 0.0

    def run(self, size: Size, seconds: float) -> Iterator[Phase]:
        """Start the store and the API server, and yield the result of each phase.

        Args:
            size: The size of the Kubernetes cluster.
            seconds: The duration of the steady traffic, at first and after each fault.

        Raises:
            RunFailedError: An event or a Pod was lost, or a request failed without a fault.
            AssertionError: The store or the API server did not start or recover.
        """
        with ExitStack() as stack:
            stack.callback(self._store.close)
            stack.callback(self._api.close)
            stack.callback(self._client.close)
            self._store.start()
            for name, pid in self._store.pids.items():
                self._members[name] = machine.with_descendants([pid])
            yield self._measure("Start", self._bootstrap)
            load = Load(self._client, size)
            self._start_watchers(load.watchers, stack)
            yield self._measure("Create the objects", lambda: _check(load.create_objects()))
            yield self._measure("Steady traffic", lambda: _run_steadily(load, seconds))
            yield self._measure(
                "Restart the API server", lambda: _inject(self._restart_api_server, load, seconds)
            )
            yield self._measure(
                "Kill the leader", lambda: _inject(self._kill_leader, load, seconds)
            )
            pods = load.count_pods()
            require(pods == size.pods, f"{pods} of {size.pods} Pods are left")

    def _start_api_server(self) -> None:
        files = self._store.client_files
        self._api.start(
            f"--etcd-cafile={self._store.ca} --etcd-certfile={files.cert} "
            f"--etcd-keyfile={files.key} {_API_SERVER_OPTIONS}"
        )

    def _bootstrap(self) -> Outcomes:
        self._start_api_server()
        self._api("/api/v1/namespaces", "POST", {"metadata": {"name": "t"}})
        self._api.create("serviceaccounts", "default")
        return Outcomes()

    def _start_watchers(self, watchers: list[Watcher], stack: ExitStack) -> None:
        self._watchers = watchers
        stopped = Event()
        pool = stack.enter_context(ThreadPoolExecutor(len(watchers)))
        for watcher in watchers:
            stack.callback(pool.submit(watcher.run, stopped).result)
        stack.callback(self._api.close)  # This interrupts the watchers' reads.
        stack.callback(stopped.set)

    def _restart_api_server(self) -> None:
        self._api.close()
        # Otherwise the number of requests that reach a store would depend on the startup time.
        self._client.is_server_ready = False
        for watcher in self._watchers:
            watcher.expect_restart()
        self._start_api_server()
        self._client.is_server_ready = True

    def _kill_leader(self) -> None:
        leader = self._store.leader()
        self._killed_cpu_s += machine.cpu_s(*self._members.pop(leader))
        self._store.kill(leader)

    def _measure(self, name: str, run: Callable[[], Outcomes]) -> Phase:
        start_s = time.monotonic()
        cpu_before_s = self._cpu_s()
        events_before = self._count_events()
        outcomes = run()
        for watcher in self._watchers:
            _check_events(watcher)
        for member, pids in self._members.items():
            require(all(map(machine.is_running, pids)), f"a process of {member} has exited")
        return Phase(
            name=name,
            seconds=time.monotonic() - start_s,
            cpu_s=self._cpu_s() - cpu_before_s,
            memory_mib=max(sum(machine.memory_mib(pids)) for pids in self._members.values()),
            requests=len(outcomes.latencies_ms),
            failures=len(outcomes.errors),
            p99_ms=p99_ms(outcomes.latencies_ms),
            events=self._count_events() - events_before,
        )

    def _cpu_s(self) -> float:
        return self._killed_cpu_s + sum(machine.cpu_s(*pids) for pids in self._members.values())

    def _count_events(self) -> int:
        return sum(len(watcher.history.events) for watcher in self._watchers)


def _run_steadily(load: Load, seconds: float) -> Outcomes:
    return _check(load.run_during(lambda: time.sleep(seconds)))


def _inject(fault: Callable[[], None], load: Load, seconds: float) -> Outcomes:
    """Inject a fault into steady traffic, which continues for `seconds` afterwards."""

    def inject_and_wait() -> None:
        time.sleep(_FAULT_DELAY_S)
        fault()
        time.sleep(seconds)

    outcomes = load.run_during(inject_and_wait)
    eventually(load.is_served, "the API server has recovered")
    return outcomes


def _check(outcomes: Outcomes) -> Outcomes:
    errors = outcomes.errors
    require(not errors, f"{len(errors)} requests failed, including {errors[:3]}")
    return outcomes


def _check_events(watcher: Watcher) -> None:
    history = watcher.history
    with suppress(AssertionError):
        wait_until(
            lambda: not history.missing_versions(), "events arrive", timeout_s=_CATCH_UP_TIMEOUT_S
        )
    missing = history.missing_versions()
    require(not missing, f"{watcher.url} missed {len(missing)} events, including {missing[:3]}")
    require(not history.problems, f"{watcher.url}: {history.problems[:3]}")
