"""Runs a complete benchmark: finds the nodes, preloads the keys, measures and cleans up."""

import asyncio
import signal
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import cycle
from random import Random
from secrets import token_hex
from typing import Any, NamedTuple

from dkv._errors import Misconfigured
from dkv._host.resources import request_open_files
from dkv._limits import SECOND
from dkv._protocol.status import NodeStatus
from dkv._text.escaping import escape
from dkv.client import Client, Denied, RequestError
from dkv.client._config.credentials import CredentialFiles
from dkv.client._engine.grouping import MAX_GROUP_BYTES, MAX_GROUP_CALLS
from dkv_services.admin.monitoring.node_set import client_address, query_nodes
from dkv_services.check.bench.connection import Load, LoadOperation
from dkv_services.check.bench.costs import NodeCost, compute_cost
from dkv_services.check.bench.generator import BenchTarget, Concurrency, LoadGenerator, LoadResult
from dkv_services.check.bench.template import build_template, format_key
from dkv_services.tool_errors import UnreachableError

# Random operations are generated in advance and repeated, to keep that work out of the measurement.
_PREGENERATED_OPERATIONS = 65_536
_STATUS_TIMEOUT_S = 2.0
_PRELOAD_OUTSTANDING = 512
_PRELOAD_STALL_TIMEOUT_US = 10 * SECOND


class BenchPlan(NamedTuple):
    """The parameters of a benchmark. The field names also appear in the JSON report.

    Attributes:
        workload: "put", "get" or "mixed".
        clients: The number of connections.
        outstanding: The number of operations in flight, across all connections.
        keys: The number of distinct keys.
        value_size: The size of each value in bytes.
        seconds: The duration of the measurement.
        warmup: The duration of the warm-up in seconds.
        no_batching: Whether to disable batching, and send one operation per message.
        route: "leader" to connect only to the leader, or "spread" to use all nodes.
        gets: The percentage of operations that are reads.
        session: Whether writes use a client session.
    """

    workload: str
    clients: int
    outstanding: int
    keys: int
    value_size: int
    seconds: float
    warmup: float
    no_batching: bool
    route: str
    gets: int
    session: bool


class Measurement(NamedTuple):
    """The outcome of a benchmark.

    Attributes:
        result: What the load generator observed.
        before: The status of each reachable node before the run, by name.
        after: The same after the run.
        interrupted: Whether Ctrl-C stopped the run early.
    """

    result: LoadResult
    before: dict[str, NodeStatus]
    after: dict[str, NodeStatus]
    interrupted: bool

    @property
    def costs(self) -> dict[str, NodeCost | None]:
        """The CPU and disk usage of each node that responded at least once, or None if unknown."""
        operations = self.result.total_puts + self.result.total_gets
        return {
            name: compute_cost(self.before.get(name), self.after.get(name), operations)
            for name in sorted(self.before.keys() | self.after.keys())
        }


class Benchmark:
    """A single benchmark run. Call `run`, and then `clean_up` even if `run` fails.

    Args:
        options: Keyword arguments for `Client`.
        plan: The load to generate.
        prefix: The test keys are created under this prefix, followed by a random component.
        notify: Receives progress messages and warnings.
    """

    def __init__(
        self, options: dict[str, Any], plan: BenchPlan, prefix: bytes, notify: Callable[[str], None]
    ) -> None:
        self._options = options
        self._plan = plan
        self._prefix = prefix + token_hex(4).encode() + b"/"
        self._notify = notify
        self._rng = Random()
        self._needs_cleanup = False
        self._interrupted = False

    def run(self) -> Measurement:
        """Preload the keys if the workload reads them, and measure.

        This method installs a SIGINT handler, so it must run in the main thread.

        Raises:
            UnreachableError: No node responded, or the leader is needed but unknown.
            Misconfigured: The keys or values exceed the cluster's limits.
            RequestError: A request failed before the measurement started.
        """
        request_open_files()
        plan = self._plan
        target = self._prepare()
        if plan.workload != "put":
            self._notify(f"preloading {plan.keys:,} keys under {escape(self._prefix)} ...")
            self._preload(target)
        before = self._fetch_statuses(target)
        self._notify(f"measuring for {plan.seconds:g}s after a {plan.warmup:g}s warm-up ...")
        concurrency = Concurrency(
            plan.clients, plan.outstanding, plan.workload != "get" and plan.session
        )
        generator = LoadGenerator(target, concurrency, self._random_load())
        with self._interruptible(generator):
            result = generator.run(plan.warmup, plan.seconds)
        after = self._fetch_statuses(target)
        return Measurement(result, before, after, self._interrupted)

    def _fetch_statuses(self, target: BenchTarget) -> dict[str, NodeStatus]:
        statuses = self._query_addresses(target.addresses.values())
        return {status.node.name: status for status in statuses.values()}

    def _query_addresses(self, addresses: Iterable[str]) -> dict[str, NodeStatus]:
        """Return the status of each node that responds, by address."""
        responses = asyncio.run(
            query_nodes(
                self._options, addresses, lambda kv: kv.status(endpoint=0), _STATUS_TIMEOUT_S
            )
        )
        return {
            address: status
            for address, status in responses.items()
            if not isinstance(status, RequestError)
        }

    def _prepare(self) -> BenchTarget:
        """Find the nodes and the leader, and check with one write that the client may write."""
        with Client(**self._options) as kv:
            cluster = kv.members()
            self._check_limits(cluster.limits)
            self._needs_cleanup = True
            kv.put(self._prefix + b"first", b"")
            leader = kv.members().leader
        endpoints = list(self._options["endpoints"])
        if not self._options["pin"]:  # A pinned client uses only its configured endpoints.
            endpoints += filter(None, map(client_address, cluster.members))
        statuses = self._query_addresses(dict.fromkeys(endpoints))
        if not statuses:
            raise UnreachableError(
                "cannot start the benchmark because no node responded; check the cluster with "
                "`dkvctl status`"
            )
        addresses = {status.node.name: address for address, status in statuses.items()}
        if self._plan.route == "leader" and leader not in addresses:
            message = "the cluster has no leader; try again, or use --route spread"
            if leader:
                message = f"cannot find a reachable client address for leader {leader}"
                message += "; specify it with --endpoint, or use --route spread"
            raise UnreachableError(message)
        files = CredentialFiles(
            self._options.get("cert"),
            self._options.get("key"),
            self._options.get("cacert"),
            self._options.get("insecure"),
            self._options.get("passphrase"),
            bundle=self._options.get("bundle"),
        )
        credentials, certificate = files.load(int(time.time()))
        followed_leader = leader if self._plan.route == "leader" else ""
        return BenchTarget(addresses, followed_leader, credentials, certificate)

    def _check_limits(self, limits: dict[str, int]) -> None:
        for subject, size, name in (
            ("a key", len(self._key(0)), "key_bytes_max"),
            ("a value", self._plan.value_size, "value_bytes_max"),
        ):
            if size > limits[name]:
                message = f"{subject} of {size} bytes is too large"
                raise Misconfigured(f"{message}; the node's limit is {limits[name]} bytes")

    def _key(self, number: int) -> bytes:
        return format_key(self._prefix, number)

    def _random_load(self) -> Load:
        """Return a load of uniformly distributed keys, with the planned percentage of reads."""
        plan = self._plan
        numbers = self._rng.choices(range(plan.keys), k=_PREGENERATED_OPERATIONS)
        operations = [
            LoadOperation(is_put=self._rng.random() * 100 >= plan.gets, key=self._key(number))
            for number in numbers
        ]
        return self._build_load(
            cycle(operations).__next__, lambda _operation: None, no_batching=plan.no_batching
        )

    def _preload(self, target: BenchTarget) -> None:
        """Write each key once, and retry the writes that fail."""
        plan = self._plan
        retries: deque[LoadOperation] = deque()
        numbers = iter(range(plan.keys))

        def next_operation() -> LoadOperation | None:
            if retries:
                return retries.popleft()
            number = next(numbers, None)
            return None if number is None else LoadOperation(is_put=True, key=self._key(number))

        load = self._build_load(next_operation, retries.append, no_batching=False)
        outstanding = min(_PRELOAD_OUTSTANDING, 8 * load.batch_size)
        generator = LoadGenerator(target, Concurrency(1, outstanding, plan.session), load)
        with self._interruptible(generator):
            result = generator.run_puts(plan.keys, _PRELOAD_STALL_TIMEOUT_US)
        if result.fatal_error is not None:
            raise result.fatal_error
        if self._interrupted:
            raise KeyboardInterrupt

    def _build_load(
        self,
        next_operation: Callable[[], LoadOperation | None],
        on_failure: Callable[[LoadOperation], None],
        *,
        no_batching: bool,
    ) -> Load:
        plan = self._plan
        key = self._key(0)
        ttl_ms = max(int(self._options["timeout"] * 1_000), 1)
        value = self._rng.randbytes(plan.value_size)
        put = build_template("put", key, value=value)
        get = build_template("get", key)
        if self._options["consistency"] == "serializable":
            get = build_template("get", key, serializable=True)
        size = len(key) + len(value)
        # Use the same batch limits as the client library.
        batch_size = 1 if no_batching else min(max(MAX_GROUP_BYTES // size, 1), MAX_GROUP_CALLS)
        return Load(next_operation, on_failure, put, get, plan.value_size, batch_size, ttl_ms)

    @contextmanager
    def _interruptible(self, generator: LoadGenerator) -> Iterator[None]:
        """Make Ctrl-C stop the load instead of the program."""

        def handle_signal(_number: int, _frame: Any) -> None:
            self._interrupted = True
            generator.stop()

        previous_handler = signal.signal(signal.SIGINT, handle_signal)
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, previous_handler)

    def clean_up(self, keep: bool) -> None:
        """Delete the test keys unless `keep` is set. A failure only produces a warning."""
        if not self._needs_cleanup:
            return
        if keep:
            self._notify(f"kept the test keys under {escape(self._prefix)}")
            return
        try:
            with Client(**self._options) as kv:
                kv.delete_prefix(self._prefix)
        except Denied:  # Without permission, no key was written either.
            return
        except RequestError as error:
            self._notify(
                f"warning: could not delete the test keys under {escape(self._prefix)}: {error}"
            )
