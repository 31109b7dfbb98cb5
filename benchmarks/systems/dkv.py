"""A dkv cluster with encryption and certificates enabled, and its load generator.

The load comes from the generator of `dkvctl bench`, running in this process.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import machine
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.history import overwrite
from benchmarks.harness.processes import StartupError
from benchmarks.harness.workloads import (
    KEY_COUNT,
    KUBERNETES_WORKLOADS,
    VALUE_BYTES,
    RunResult,
    Workload,
    key,
    scatter,
    warmup_s,
)
from dkv._errors import DkvError, RequestError
from dkv._limits import SECOND
from dkv.client import AsyncClient, Client, Do
from dkv.client._config.credentials import CredentialFiles
from dkv.client._engine.grouping import MAX_GROUP_CALLS
from dkv_actors.core.kv.retention import DEFAULT_HISTORY_VERSIONS
from dkv_services.check.bench import connection
from dkv_services.check.bench.generator import BenchTarget, Concurrency, LoadGenerator
from dkv_services.check.bench.template import build_template
from tests.support.processes.cluster import Cluster
from tests.support.processes.releases import use_source

_FILL_CONCURRENCY = 256
_CONNECT_TIMEOUT_US = 60 * SECOND
_TTL_MS = 5_000


class Load(NamedTuple):
    """A workload with the key count and value size, which only dkv's own benchmarks vary."""

    workload: Workload
    keys: int = KEY_COUNT
    value_bytes: int = VALUE_BYTES


class DkvHistory:
    """Limits the history of a cluster that has yet to start. Implements `history.History`."""

    def __init__(self, cluster: Cluster, versions: int) -> None:
        self._cluster = cluster
        self._versions = versions
        cluster.options.append(f"--history-versions-max={versions}")

    def fill(self, keys: Sequence[bytes]) -> None:
        with self._cluster.client(self._cluster.leader()) as client:
            overwrite(partial(put_all, client), keys, self._versions)

    @contextmanager
    def compacting(self) -> Iterator[Callable[[], bool]]:
        with self._cluster.client(self._cluster.leader()) as client:

            def count_purged() -> int:
                """Return the versions written less those stored, with a constant offset."""
                state = client.status().state_machine
                return state.revision - state.keys - state.unpurged_versions

            purged_before = count_purged()
            yield lambda: count_purged() > purged_before


def put_all(client: Client, items: dict[bytes, bytes]) -> None:
    client.txn([], [Do.put(*item) for item in items.items()])


class Dkv:
    """dkv over its native protocol. Implements `benchmarks.raw.System`."""

    name = "dkv"

    def __init__(
        self, directory: Path, *, size: int = 3, history_versions: int = DEFAULT_HISTORY_VERSIONS
    ) -> None:
        self.directory = directory
        self._request_numbers = count()
        self.cluster = Cluster(directory, size, options=["--quota=0"])
        self.history = DkvHistory(self.cluster, history_versions)
        use_source(self.cluster, machine.ROOT)

    @staticmethod
    def missing_packages() -> list[str]:
        return []

    @staticmethod
    def can_run() -> bool:
        return True

    def clients(self, workload: Workload) -> list[str]:
        return [] if workload in KUBERNETES_WORKLOADS else ["python"]

    @property
    def pids(self) -> list[int]:
        return [p.pid for p in self.cluster.processes.values()]

    def version(self) -> str:
        return machine.commit()

    def start(self) -> None:
        """Start the nodes and write all keys."""
        self.boot()
        self.fill(Load(Workload("put", _FILL_CONCURRENCY)))

    def boot(self) -> None:
        """Start the nodes and wait until all serve clients, or raise StartupError."""
        self.cluster.start()
        try:
            self.cluster.wait_serving()
            self.cluster.leader()
        except (DkvError, AssertionError) as error:
            log_tails = {n: self.cluster.read_log(n).splitlines()[-3:] for n in self.cluster.names}
            self.close()
            raise StartupError(
                f"dkv failed to start ({error}). Last log lines: {log_tails}"
            ) from error

    def run(self, _client: str, workload: Workload, seconds: float) -> RunResult:
        return self.load(Load(workload), seconds)

    def load(self, load: Load, seconds: float) -> RunResult:
        """Run a load on the keys that `fill` has written, or raise RunFailedError."""
        try:
            generator = self._generator(load)
        except (DkvError, AssertionError) as error:  # AssertionError means that there is no leader.
            raise RunFailedError(f"dkv failed in workload {load.workload.name}: {error}") from error
        generator.wait_ready(_CONNECT_TIMEOUT_US)
        result = generator.run(warmup_s(seconds), seconds)
        latencies = result.puts if load.workload.operation == "put" else result.gets
        if result.fatal_error or not latencies.count:
            reason = f"{result.fatal_error or result.errors} {result.down_reason}"
            raise RunFailedError(f"dkv failed in workload {load.workload.name}: {reason}")
        latencies_ms = [
            (bucket.end_us - 1) / 1000
            for bucket in latencies.buckets()
            for _ in range(bucket.operations)
        ]
        errors = sum(result.errors.values())
        responses = result.total_puts + result.total_gets
        return RunResult(latencies_ms, result.seconds, errors, responses)

    def _generator(self, load: Load) -> LoadGenerator:
        cluster = self.cluster
        workload = load.workload
        request_numbers = self._request_numbers
        leader = cluster.leader()
        is_put = workload.operation == "put"
        files = CredentialFiles(**cluster.client_options(), insecure=False, passphrase=None)
        keys, certificate = files.load(int(time.time()))
        connection_load = connection.Load(
            next_operation=lambda: connection.LoadOperation(
                is_put, key(scatter(next(request_numbers), load.keys))
            ),
            on_failure=lambda _operation: None,
            put=build_template("put", key(0), value=bytes(load.value_bytes)),
            get=build_template("get", key(0)),
            value_bytes=load.value_bytes,
            batch_size=MAX_GROUP_CALLS if workload.pipelined else 1,
            ttl_ms=_TTL_MS,
        )
        target = BenchTarget({leader: cluster.endpoints(leader)[0]}, "", keys, certificate)
        return LoadGenerator(
            target,
            Concurrency(workload.connection_count, workload.outstanding, in_session=is_put),
            connection_load,
        )

    def close(self) -> None:
        for name in list(self.cluster.processes):
            self.cluster.kill(name)

    def fill(self, load: Load) -> None:
        """Put every key of the load once."""
        asyncio.run(self._fill(load))

    async def _fill(self, load: Load) -> None:
        value = bytes(load.value_bytes)
        numbers = iter(range(load.keys))
        async with self.connect_clients(load.workload.connection_count) as clients:

            async def worker(client: AsyncClient) -> None:
                for number in numbers:
                    await client.put(key(number), value)

            try:
                workers_per_client = max(load.workload.outstanding // len(clients), 1)
                await asyncio.gather(
                    *[worker(c) for c in clients for _ in range(workers_per_client)]
                )
            except RequestError as error:
                raise RunFailedError(f"failed to preload keys into dkv: {error}") from error

    @asynccontextmanager
    async def connect_clients(self, connection_count: int) -> AsyncIterator[list[AsyncClient]]:
        """Yield clients that are connected to the leader."""
        leader = self.cluster.leader()
        async with AsyncExitStack() as stack:
            clients = [self.cluster.async_client(leader) for _ in range(connection_count)]
            for client in clients:
                await stack.enter_async_context(client)
            await asyncio.gather(*[client.members() for client in clients])
            yield clients
