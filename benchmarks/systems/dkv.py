"""A cluster of dkv with CURVE and certificates, and the load on it.

The load is the generator of `dkvctl bench`, in this process. The nodes may run another tree's code
(`source`); the load is always this tree's.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness import machine
from benchmarks.harness.closed_loop import Broken
from benchmarks.harness.processes import NotStarted
from benchmarks.harness.workloads import (
    KEYS,
    VALUE_BYTES,
    Measured,
    Work,
    key,
    scattered,
    warmup_s,
)
from dkv.bench import connection
from dkv.bench.generator import Concurrency, LoadGenerator, Target
from dkv.bench.template import build_template
from dkv.client import AsyncClient
from dkv.client.credentials import CredentialFiles
from dkv.client.grouping import MAX_GROUP_CALLS
from dkv.errors import DkvError, RequestError
from dkv.limits import SECOND
from tests.support.processes.cluster import Cluster
from tests.support.processes.releases import node_command_for

_FILLING = 256  # pending puts
_CONNECTING_US = 60 * SECOND
_TTL_MS = 5_000


class Load(NamedTuple):
    """A work, and what matters only to dkv."""

    work: Work
    keys: int = KEYS
    value_bytes: int = VALUE_BYTES


class Nodes(Cluster):
    """A cluster whose nodes run the code of the tree `source`."""

    def __init__(self, directory: Path, source: Path, size: int) -> None:
        super().__init__(directory, size)
        self._source = source

    def node_command(self, name: str) -> list[str]:
        return node_command_for(self._source)


class Dkv:
    name = "dkv"

    def __init__(self, directory: Path, *, source: Path = machine.ROOT, size: int = 3) -> None:
        self.directory = directory
        self._turns = count()
        self.cluster = Nodes(directory, source, size)

    @staticmethod
    def absent() -> list[str]:
        return []

    @staticmethod
    def can_run() -> bool:
        return True

    def clients(self, _work: Work) -> list[str]:
        return ["python"]

    @property
    def pids(self) -> list[int]:
        return [p.pid for p in self.cluster.processes.values()]

    def version(self) -> str:
        return machine.commit()

    def start(self) -> None:
        """Start the nodes and put all keys. NotStarted: they do not serve."""
        self.boot()
        self.fill(Load(Work("put", _FILLING)))

    def boot(self) -> None:
        """Start the nodes and wait until all serve."""
        self.cluster.start()
        try:
            self.cluster.wait_serving()
            self.cluster.leader()
        except (DkvError, AssertionError) as error:
            last = {n: self.cluster.read_log(n).splitlines()[-3:] for n in self.cluster.names}
            self.close()
            raise NotStarted(f"dkv does not serve ({error}). Last lines: {last}") from error

    def run(self, _client: str, work: Work, seconds: float) -> Measured:
        return self.load(Load(work), seconds)

    def load(self, load: Load, seconds: float) -> Measured:
        """Run a load on keys that `fill` has put. Broken: the cluster does not answer."""
        try:
            generator = self._generator(load)
        except (DkvError, AssertionError) as error:  # the latter: the cluster has no leader
            raise Broken(f"dkv, at {load.work.name}: {error}") from error
        generator.wait_ready(_CONNECTING_US)
        done = generator.run(warmup_s(seconds), seconds)
        waits = done.puts if load.work.operation == "put" else done.gets
        if done.fatal_error or not waits.count:
            raise Broken(
                f"dkv, at {load.work.name}: {done.fatal_error or done.errors} {done.down_reason}"
            )
        p50, p90, p99, most = (waits.percentile_us(share) / 1000 for share in (0.5, 0.9, 0.99, 1))
        errors = sum(done.errors.values())
        answered = done.total_puts + done.total_gets
        return Measured(waits.count, done.seconds, p50, p90, p99, most, errors, answered)

    def _generator(self, load: Load) -> LoadGenerator:
        cluster = self.cluster
        work = load.work
        turns = self._turns
        leader = cluster.leader()
        is_put = work.operation == "put"
        name = next(name for name in cluster.names if (name != leader) == work.at_follower)
        files = CredentialFiles(**cluster.client_options(), insecure=False, passphrase=None)
        keys, certificate = files.load(int(time.time()))
        sent = connection.Load(
            next_operation=lambda: connection.LoadOperation(
                is_put, key(scattered(next(turns), load.keys))
            ),
            on_failure=lambda _operation: None,
            put=build_template("put", key(0), value=bytes(load.value_bytes)),
            get=build_template("get", key(0), serializable=work.level == "serializable"),
            value_bytes=load.value_bytes,
            batch_size=MAX_GROUP_CALLS if work.pipelined else 1,
            ttl_ms=_TTL_MS,
        )
        target = Target({name: cluster.endpoints(name)[0]}, "", keys, certificate)
        return LoadGenerator(
            target, Concurrency(work.lines, work.outstanding, in_session=is_put), sent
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
        async with self.clients_of(load.work.lines) as clients:

            async def work(client: AsyncClient) -> None:
                for number in numbers:
                    await client.put(key(number), value)

            try:
                each = max(load.work.outstanding // len(clients), 1)
                await asyncio.gather(*[work(c) for c in clients for _ in range(each)])
            except RequestError as error:
                raise Broken(f"dkv, while keys were put: {error}") from error

    @asynccontextmanager
    async def clients_of(self, lines: int) -> AsyncIterator[list[AsyncClient]]:
        """Return connected clients, all at the leader."""
        leader = self.cluster.leader()
        async with AsyncExitStack() as stack:
            made = [self.cluster.async_client(leader) for _ in range(lines)]
            for client in made:
                await stack.enter_async_context(client)
            await asyncio.gather(*[client.members() for client in made])
            yield made
