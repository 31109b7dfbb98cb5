"""`make bench-scale`: measure how cost varies with keys, value size, nodes and connections.

    python -m benchmarks.scale [--rounds 3] [--seconds 4] [--max-keys 1000000]
        [--series keys values nodes connections memory watchers port]

Each series varies one parameter and uses fresh clusters. If a data point fails, the failure is
recorded and the benchmark continues. `memory` compares one node of dkv with one of etcd.
`watchers` and `port` measure the sizing guide's figures for idle watchers and for one etcd port.
"""

import argparse
import asyncio
import sys
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import grpc
import zmq

from benchmarks.clients.drivers import preload
from benchmarks.clients.interface import KeyRange, Store, in_background, require
from benchmarks.clients.table import find_stores
from benchmarks.harness import cleanup, machine, results
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.costs import measure_costs
from benchmarks.harness.machine import SetupError
from benchmarks.harness.processes import StartupError
from benchmarks.harness.workloads import KEY_COUNT, VALUE_BYTES, Workload, key, percentile
from benchmarks.systems.dkv import Dkv, Load
from benchmarks.systems.etcd import EtcdPort
from dkv._errors import DkvError

PUTS = Workload("put", 64)
GETS = Workload("get", 64)
KEY_COUNTS = (10_000, 100_000, 1_000_000, 10_000_000)
VALUE_SIZES = (16, 256, 4 * 1024, 64 * 1024, 1024 * 1024)
NODE_COUNTS = (1, 3, 5, 7)
CONNECTION_COUNTS = (1, 10, 100, 1_000)
_IDLE_WATCHES = 1_000
_WATCHING_CLIENT_COUNTS = (10, 1_000)
_POLL_INTERVAL_S = 16  # An idle watch renews its poll after 12 to 20 seconds.
_MAX_IN_FLIGHT_BYTES = 4 * 2**20
_MAX_STORED_BYTES = 64 * 2**20
_FAILURES = (
    RunFailedError,
    StartupError,
    DkvError,
    grpc.RpcError,
    zmq.ZMQError,
    ValueError,
    OSError,
)
Metrics = dict[str, Any]


class ScaleBenchmark:
    """Runs the series and collects their data points."""

    def __init__(self, directory: Path, rounds: int, seconds: float) -> None:
        self._directory = directory
        self._rounds = rounds
        self._seconds = seconds
        self._clusters = 0
        self.points: list[Metrics] = []
        self.failures: list[str] = []

    def vary_keys(self, max_keys: int) -> None:
        """Grow one cluster step by step, also measuring a node's footprint and restart time."""
        with self._cluster() as nodes:
            for count in (c for c in KEY_COUNTS if c <= max_keys):
                nodes.fill(Load(Workload("put", 256), keys=count))
                self._measure_point(nodes, "keys", count, Load(GETS, keys=count))
                self._measure_point(nodes, "keys", count, Load(PUTS, keys=count))
                self._record_point("keys", count, "size", _measure_footprint(nodes))

    def vary_value_size(self) -> None:
        for size in VALUE_SIZES:
            outstanding = max(min(64, _MAX_IN_FLIGHT_BYTES // size), 1)
            count = min(KEY_COUNT, _MAX_STORED_BYTES // size)
            with self._cluster() as nodes:
                nodes.fill(Load(Workload("put", outstanding), keys=count, value_bytes=size))
                for operation in ("put", "get"):
                    load = Load(Workload(operation, outstanding), keys=count, value_bytes=size)
                    self._measure_point(nodes, "values", size, load)

    def vary_nodes(self) -> None:
        for count in NODE_COUNTS:
            with self._cluster(count) as nodes:
                nodes.fill(Load(PUTS))
                for workload in (Workload("put", 1), PUTS, GETS):
                    self._measure_point(nodes, "nodes", count, Load(workload))

    def vary_connections(self) -> None:
        with self._cluster() as nodes:
            nodes.fill(Load(PUTS))
            for count in CONNECTION_COUNTS:
                for operation in ("put", "get"):
                    load = Load(Workload(operation, max(64, count), connections=count))
                    self._measure_point(nodes, "connections", count, load)

    def compare_memory(self, key_count: int) -> None:
        for name, store_class in find_stores(["dkv", "etcd"]).items():
            try:
                with closing(store_class(self._directory / name, size=1)) as store:
                    store.start()
                    self._record_point("memory", key_count, name, _measure_memory(store, key_count))
            except _FAILURES as error:
                self._record_failure(f"memory of {name}", error)

    def measure_idle_watchers(self) -> None:
        """Spread the same number of watches over few clients, and over many."""
        for client_count in _WATCHING_CLIENT_COUNTS:
            with self._cluster() as nodes:
                costs = asyncio.run(_measure_idle_watchers(nodes, client_count))
                self._record_point("watchers", _IDLE_WATCHES, f"in {client_count:,} clients", costs)

    def saturate_port(self) -> None:
        try:
            with closing(EtcdPort(self._directory / "port")) as nodes:
                nodes.start()
                for workload in (Workload("get", 256), Workload("put", 256)):
                    runs = [_run_port(nodes, workload, self._seconds) for _ in range(self._rounds)]
                    self._record_point(
                        "port", workload.outstanding, workload.operation, _medians(runs)
                    )
        except _FAILURES as error:
            self._record_failure("etcd port", error)

    @contextmanager
    def _cluster(self, size: int = 3) -> Iterator[Dkv]:
        """Start a cluster. A failure in the `with` block is recorded instead of raised."""
        self._clusters += 1
        nodes = Dkv(self._directory / f"cluster{self._clusters}", size=size)
        try:
            nodes.boot()
            yield nodes
        except _FAILURES as error:
            self._record_failure(f"{size}-node cluster", error)
        finally:
            nodes.close()

    def _measure_point(self, nodes: Dkv, series: str, x_value: int, load: Load) -> None:
        try:
            runs = [_run(nodes, load, self._seconds) for _ in range(self._rounds)]
        except _FAILURES as error:
            self._record_failure(f"{series} {x_value:,}, {load.workload.name}", error)
            return
        self._record_point(
            series,
            x_value,
            load.workload.operation,
            _medians(runs) | {"outstanding": load.workload.outstanding},
        )

    def _record_point(self, series: str, x_value: int, label: str, record: Metrics) -> None:
        self.points.append({"series": series, "at": x_value, "what": label, **record})
        line = "  ".join(f"{name} {results.format_number(value)}" for name, value in record.items())
        print(f"  {series} {x_value:>9,}  {label:<5} {line}", flush=True)

    def _record_failure(self, label: str, error: Exception) -> None:
        self.failures.append(f"{label}: {type(error).__name__}: {error}")
        print(self.failures[-1], file=sys.stderr)


def _medians(runs: list[dict[str, float]]) -> Metrics:
    return {name: median(run[name] for run in runs) for name in runs[0]}


def _run(nodes: Dkv, load: Load, seconds: float) -> dict[str, float]:
    result, costs = measure_costs(nodes.pids, nodes.directory, lambda: nodes.load(load, seconds))
    return {
        "per_second": result.per_second,
        "p50_ms": percentile(result.latencies_ms, 0.5),
        "p99_ms": percentile(result.latencies_ms, 0.99),
        "cpu_us": costs.cpu_us,
        "errors": result.errors,
        "mib_per_second": result.per_second * load.value_bytes / 2**20,
    }


def _run_port(nodes: EtcdPort, workload: Workload, seconds: float) -> dict[str, float]:
    """Load the leader's port. Its event loop has one thread, so more cores cannot speed it up."""
    pid = nodes.cluster.etcd.pid(nodes.cluster.leader())
    result, costs = measure_costs(
        [pid], nodes.directory, lambda: nodes.run("python", workload, seconds)
    )
    require(not result.errors, f"{result.errors} requests failed")
    return {
        "served_per_second": result.per_second,
        "port_cpu_us": costs.cpu_us,
        "per_second_of_port_cpu": 1e6 / costs.cpu_us,
    }


async def _measure_idle_watchers(nodes: Dkv, client_count: int) -> Metrics:
    """Return the CPU use and the memory that watches of unchanging keys add to the leader."""
    leader = nodes.cluster.leader()
    pid = nodes.cluster.processes[leader].pid

    async def measure_cpu_percent(seconds: float) -> float:
        start_s = time.monotonic()
        before_s = machine.cpu_s(pid)
        await asyncio.sleep(seconds)
        return 100 * (machine.cpu_s(pid) - before_s) / (time.monotonic() - start_s)

    cpu_before_percent = await measure_cpu_percent(_POLL_INTERVAL_S / 4)
    memory_before_mib = machine.anonymous_memory_mib(pid)
    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(nodes.cluster.async_client(leader))
            for _ in range(client_count)
        ]
        for number in range(_IDLE_WATCHES):
            watch = await clients[number % client_count].watch(key(number))
            await stack.enter_async_context(watch)
            await stack.enter_async_context(in_background([anext(watch)]))
        # This puts exactly one renewal of each poll into the measured period.
        await asyncio.sleep(_POLL_INTERVAL_S / 2)
        cpu_percent = await measure_cpu_percent(_POLL_INTERVAL_S)
        watches = (await clients[0].status()).state_machine.watches
        # A few may be between two polls.
        require(watches > 0.9 * _IDLE_WATCHES, f"the node has only {watches} watches")
        return {
            "added_cpu_percent": cpu_percent - cpu_before_percent,
            "added_memory_mib": machine.anonymous_memory_mib(pid) - memory_before_mib,
        }


def _measure_memory(store: Store, key_count: int) -> Metrics:
    """Return the memory use of a single node after writing all keys, and after reading them."""
    keys = KeyRange(b"k/", key_count, VALUE_BYTES)
    (pid,) = store.pids.values()
    with store.connect() as client:
        preload(client, keys.all_keys(), VALUE_BYTES)
        written_mib = machine.anonymous_memory_mib(pid)
        require(client.read_range(keys) == keys.total_bytes, "the list is incomplete")
    return {
        "after_writing_mib": written_mib,
        "after_reading_mib": machine.anonymous_memory_mib(pid),
    }


def _measure_footprint(nodes: Dkv) -> Metrics:
    """Restart a follower cleanly and return its memory use, disk use and startup time."""
    cluster = nodes.cluster
    leader = cluster.leader()
    name = next(n for n in cluster.names if n != leader)
    memory = machine.memory_mib([cluster.processes[name].pid])[0]
    cluster.stop(name)
    disk = machine.disk_mib(cluster.data_dir(name))
    start_s = time.monotonic()
    cluster.start(name)
    cluster.wait_serving(name)
    start_s = round(time.monotonic() - start_s, 2)
    return {"memory_mib": memory, "disk_mib": disk, "start_s": start_s}


def main() -> None:
    series = ("keys", "values", "nodes", "connections", "memory", "watchers", "port")
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--seconds", type=float, default=4.0, help="duration of each run, in seconds"
    )
    parser.add_argument("--series", nargs="+", choices=series, default=series)
    parser.add_argument(
        "--max-keys",
        type=int,
        default=1_000_000,
        help="largest number of keys to test (10 million takes an hour and 20 GB)",
    )
    parser.add_argument("--out", type=Path, default=machine.ROOT / "build" / "bench-scale.json")
    args = parser.parse_args()
    if args.rounds < 1 or args.seconds < 1:
        parser.error("--rounds and --seconds must be at least 1")
    machine.raise_open_file_limit()
    with ExitStack() as stack:
        try:
            directory = cleanup.create_scratch_directory(stack)
        except SetupError as error:
            sys.exit(str(error))
        machine_info = machine.describe(directory)
        benchmark = ScaleBenchmark(directory, args.rounds, args.seconds)
        runners = {
            "keys": lambda: benchmark.vary_keys(args.max_keys),
            "values": benchmark.vary_value_size,
            "nodes": benchmark.vary_nodes,
            "connections": benchmark.vary_connections,
            "memory": lambda: benchmark.compare_memory(args.max_keys),
            "watchers": benchmark.measure_idle_watchers,
            "port": benchmark.saturate_port,
        }
        for name in args.series:
            print(name)
            runners[name]()
    report = {
        "kind": "scale",
        "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "commit": machine.commit(),
        "machine": machine_info,
        "settings": {
            "rounds": args.rounds,
            "seconds": args.seconds,
            "value_bytes": VALUE_BYTES,
        },
        "points": benchmark.points,
        "failures": benchmark.failures,
    }
    machine.save(args.out, report)
    if not benchmark.points:
        sys.exit("all benchmark runs failed")
    if any("per_second" in point for point in benchmark.points):
        print(format_summary(benchmark.points))


def format_summary(points: list[Metrics]) -> str:
    rows = [("series", "at", "what", "ops/s", "MiB/s", "p50 ms", "p99 ms", "CPU us/op")]
    rows += [
        (
            point["series"],
            f"{point['at']:,}",
            point["what"],
            f"{point['per_second']:,.0f}",
            f"{point['mib_per_second']:.2f}",
            f"{point['p50_ms']:.2f}",
            f"{point['p99_ms']:.2f}",
            f"{point['cpu_us']:.0f}",
        )
        for point in points
        if "per_second" in point
    ]
    return results.format_table(rows)


if __name__ == "__main__":
    cleanup.run(main)
