"""The load generator's event loop, which keeps every connection busy.

The load is closed-loop: an operation starts only when another completes, so a slow cluster receives
fewer requests. docs/benchmarks.md explains how this affects the reported latencies.
"""

import gc
import math
import time
from typing import Any, NamedTuple

import zmq
from zmq.backend import zmq_poll

from dkv._errors import Code, Misconfigured, RequestError, request_error
from dkv._limits import CLIENT_WINDOW_BYTES, MIB, MS, SECOND
from dkv.client._config.credentials import CurveKeys
from dkv.client._engine.connections import NodeSockets, describe_socket_error
from dkv.client._engine.node_socket import NodeSocket
from dkv_services.check.bench.connection import (
    MAX_IN_FLIGHT_PER_SESSION,
    Load,
    LoadConnection,
    LoadCounts,
    now_us,
)
from dkv_services.check.bench.latency import LatencyHistogram

_POLLIN = int(zmq.POLLIN)
_MAINTENANCE_INTERVAL_MS = 50
_LEADER_POLL_INTERVAL_US = 500 * MS
_FAILOVER_DELAY_US = 500 * MS
_DRAIN_TIMEOUT_US = 1_000 * MS  # How long a connection waits for replies before it changes nodes.
_CLOSE_TIMEOUT_US = 500 * MS
_GRACE_US = 500 * MS  # How long after their deadline the last replies of a run are still awaited.
_MAX_REPLY_BYTES = 32 * MIB


class BenchTarget(NamedTuple):
    """The cluster under test.

    Attributes:
        addresses: The client address of each node, by name.
        leader: The current leader's name if all connections should follow the leader, or "" to
            spread them over the nodes.
        credentials: The keys for encryption, or None for an insecure cluster.
        certificate: The client certificate, or b"".
    """

    addresses: dict[str, str]
    leader: str
    credentials: CurveKeys | None
    certificate: bytes


class Concurrency(NamedTuple):
    """How the load is spread over connections.

    Attributes:
        clients: The number of connections.
        outstanding: The number of operations in flight, across all connections.
        in_session: Whether writes use client sessions.
    """

    clients: int
    outstanding: int
    in_session: bool


def max_in_flight(value_bytes: int) -> int:
    """Return how many values of this size fit into a connection's flow-control window."""
    return max(CLIENT_WINDOW_BYTES // max(value_bytes, 1), 1)


class LoadResult(NamedTuple):
    """The result of a run.

    The first five fields cover only the measurement. The others include the warm-up and the drain.

    Attributes:
        seconds: The duration of the measurement.
        puts: The latencies of successful `put` operations.
        gets: The latencies of successful `get` operations.
        thread_us: The CPU time of the generator's thread.
        process_us: The CPU time of the generator's process.
        total_puts: The number of successful `put` operations.
        total_gets: The number of successful `get` operations.
        errors: The number of failed operations by error code.
        unknown_puts: The number of failed `put` operations that may have been applied.
        late_replies: The number of replies that arrived after their deadline.
        moved_connections: How often a connection switched to another node.
        fatal_error: The error that stopped the run, if any.
        down_reason: Which nodes were unreachable at the end and why, or "".
    """

    seconds: float
    puts: LatencyHistogram
    gets: LatencyHistogram
    thread_us: int
    process_us: int
    total_puts: int
    total_gets: int
    errors: dict[str, int]
    unknown_puts: int
    late_replies: int
    moved_connections: int
    fatal_error: RequestError | None
    down_reason: str


class _PhaseLatencies(NamedTuple):
    puts: LatencyHistogram
    gets: LatencyHistogram


class LoadGenerator:
    """Generates load for a single run, and closes its sockets afterwards."""

    def __init__(self, target: BenchTarget, concurrency: Concurrency, load: Load) -> None:
        self._target = target
        self._load = load
        self._counts = LoadCounts()
        self._sockets = NodeSockets(target.credentials, _MAX_REPLY_BYTES)
        self._leader = target.leader
        self._term = 0
        self._connections: list[LoadConnection] = []
        # One extra connection per node carries no load, and tracks liveness and leadership.
        self._probes: dict[str, LoadConnection] = {}
        try:
            self._connect_all(concurrency)
        except zmq.ZMQError as error:
            self._sockets.close(linger_ms=0)
            raise Misconfigured(describe_socket_error(error)) from None
        self._leader_polled_us = 0
        self._maintained_us = 0
        self._stopped = False
        self._moved_connections = 0
        self._poll_set: list[tuple[zmq.Socket[bytes], int]] = []
        self._by_socket: dict[Any, LoadConnection] = {}
        self._past_phases: list[_PhaseLatencies] = []

    def _connect_all(self, concurrency: Concurrency) -> None:
        target = self._target
        self._sockets.open(self, concurrency.clients + len(target.addresses))
        capacity, remainder = divmod(concurrency.outstanding, concurrency.clients)
        for n in range(concurrency.clients):
            name = target.leader or list(target.addresses)[n % len(target.addresses)]
            address = target.addresses[name]
            share = capacity + (n < remainder)
            self._connections.append(self._connect(address, share, concurrency.in_session))
        for name, address in target.addresses.items():
            self._probes[name] = self._connect(address, capacity=0, in_session=False)

    def _connect(self, address: str, capacity: int, in_session: bool) -> LoadConnection:
        capacity = min(capacity, max_in_flight(self._load.value_bytes))
        sessions = math.ceil(capacity / MAX_IN_FLIGHT_PER_SESSION) if in_session else 0
        certificate = self._target.certificate
        return LoadConnection(
            self._open_socket, address, certificate, self._load, self._counts, capacity, sessions
        )

    def _open_socket(self, address: str) -> NodeSocket:
        return self._sockets.connect(len(self._sockets), address)

    def stop(self) -> None:
        """Stop the run early. This is safe to call from a signal handler."""
        self._stopped = True

    def wait_ready(self, timeout_us: int) -> None:
        """Wait until all connections can send, or the timeout expires."""
        deadline_us = now_us() + timeout_us
        self._maintain(sending=False)
        while now_us() < deadline_us and not all(c.is_ready for c in self._connections):
            self._poll(sending=False)

    def run(self, warmup_s: float, seconds: float) -> LoadResult:
        """Warm up for `warmup_s`, measure for `seconds`, and wait for the remaining replies."""
        # This code creates no reference cycles, so collections would only distort the latencies.
        gc.collect()
        gc.disable()
        try:
            self._run_until(now_us() + int(warmup_s * SECOND))
            self._next_phase()
            start_us = now_us()
            thread_ns = time.thread_time_ns()
            process_ns = time.process_time_ns()
            self._run_until(start_us + int(seconds * SECOND))
            measured_s = (now_us() - start_us) / SECOND
            thread_us = (time.thread_time_ns() - thread_ns) // 1_000
            process_us = (time.process_time_ns() - process_ns) // 1_000
            puts, gets = self._next_phase()
            self._finish()
        finally:
            gc.enable()
            self.close()
        return self._build_result(measured_s, puts, gets, thread_us, process_us)

    def run_puts(self, puts: int, timeout_us: int) -> LoadResult:
        """Run until `puts` writes have succeeded. Give up if none succeeds for `timeout_us`."""
        counts = self._counts
        completed = -1
        last_progress_us = now_us()
        try:
            while counts.puts.count < puts and not self._should_stop():
                if counts.puts.count > completed:
                    completed = counts.puts.count
                    last_progress_us = now_us()
                elif now_us() - last_progress_us > timeout_us:
                    message = (
                        f"timed out while preloading the test keys. {self._describe_down_nodes()}"
                    )
                    counts.fatal_error = request_error(Code.CONNECTION_LOST, message, "no")
                self._poll(sending=True)
            self._finish()
        finally:
            self.close()
        return self._build_result(0.0, LatencyHistogram(), LatencyHistogram(), 0, 0)

    def _should_stop(self) -> bool:
        return self._stopped or self._counts.fatal_error is not None

    def _run_until(self, deadline_us: int) -> None:
        while now_us() < deadline_us and not self._should_stop():
            self._poll(sending=True)

    def _next_phase(self) -> _PhaseLatencies:
        """Return the histograms since the last call, and begin new ones."""
        counts = self._counts
        past = _PhaseLatencies(counts.puts, counts.gets)
        self._past_phases.append(past)
        counts.puts = LatencyHistogram()
        counts.gets = LatencyHistogram()
        return past

    def _finish(self) -> None:
        """Wait for the remaining replies, then close the sessions."""
        deadline_us = now_us() + self._load.ttl_ms * MS + _GRACE_US
        while any(c.in_flight for c in self._connections) and now_us() < deadline_us:
            self._poll(sending=False)
        closing = [c for c in self._connections if c.close_sessions()]
        deadline_us = now_us() + _CLOSE_TIMEOUT_US
        while any(c.has_sessions and c.is_connected for c in closing) and now_us() < deadline_us:
            self._poll(sending=False)

    def _build_result(
        self,
        seconds: float,
        puts: LatencyHistogram,
        gets: LatencyHistogram,
        thread_us: int,
        process_us: int,
    ) -> LoadResult:
        self._next_phase()
        counts = self._counts
        return LoadResult(
            seconds,
            puts,
            gets,
            thread_us,
            process_us,
            total_puts=sum(phase.puts.count for phase in self._past_phases),
            total_gets=sum(phase.gets.count for phase in self._past_phases),
            errors=dict(counts.errors.most_common()),
            unknown_puts=counts.unknown_puts,
            late_replies=counts.late_replies,
            moved_connections=self._moved_connections,
            fatal_error=counts.fatal_error,
            down_reason=self._describe_down_nodes(),
        )

    def close(self) -> None:
        """Close all sockets."""
        self._sockets.close()

    def _poll(self, *, sending: bool) -> None:
        """Wait for replies, read them, and send new requests."""
        for socket, _event in zmq_poll(self._poll_set, _MAINTENANCE_INTERVAL_MS):
            connection = self._by_socket[socket]
            connection.read_one()
            if sending:
                connection.fill()
        if now_us() - self._maintained_us >= _MAINTENANCE_INTERVAL_MS * MS:
            self._maintain(sending)

    def _maintain(self, sending: bool) -> None:
        """Handle timeouts, reconnects and leader changes."""
        at_us = now_us()
        self._maintained_us = at_us
        for connection in (*self._connections, *self._probes.values()):
            connection.maintain(at_us)
        self._track_leader(at_us)
        for connection in self._connections:
            self._reroute(connection, at_us)
            if sending:
                connection.fill()
        # Probes are left out of the poll set, because reading them during maintenance is enough.
        self._by_socket = {connection.socket: connection for connection in self._connections}
        self._poll_set = [(socket, _POLLIN) for socket in self._by_socket]

    def _track_leader(self, at_us: int) -> None:
        for probe in self._probes.values():
            probe.read()
            cluster = probe.members  # The response to `request_members`, if one has arrived.
            probe.members = None
            if (
                cluster
                and cluster["leader"] in self._target.addresses
                and cluster["term"] >= self._term
            ):
                self._leader = cluster["leader"]
                self._term = cluster["term"]
        if at_us - self._leader_polled_us > _LEADER_POLL_INTERVAL_US:
            self._leader_polled_us = at_us
            for probe in self._probes.values():
                probe.request_members()

    def _reroute(self, connection: LoadConnection, at_us: int) -> None:
        """Move a connection to the new leader, or away from a node that is down."""
        # `connection.target` is the address to move to. Sending pauses until the move is done.
        if connection.target == connection.address:
            preferred = self._preferred_address(connection, at_us)
            if preferred != connection.address:
                connection.target = preferred
                connection.move_requested_us = at_us
        is_draining = connection.is_connected and connection.in_flight
        if connection.target != connection.address and (
            not is_draining or at_us - connection.move_requested_us > _DRAIN_TIMEOUT_US
        ):
            connection.move(at_us)
            self._moved_connections += 1

    def _preferred_address(self, connection: LoadConnection, at_us: int) -> str:
        current = connection.address
        if self._target.leader:
            leader = self._probes[self._leader]
            return leader.address if leader.is_connected else current
        if connection.is_connected or at_us - connection.disconnected_us < _FAILOVER_DELAY_US:
            return current
        others = [s.address for s in self._probes.values() if s.is_connected]
        return others[self._moved_connections % len(others)] if others else current

    def _describe_down_nodes(self) -> str:
        """List the unreachable nodes with their connection errors."""
        down = {s.address: s.down_reason for s in self._probes.values() if not s.is_connected}
        return "; ".join(f"{address}: {reason}" for address, reason in down.items())
