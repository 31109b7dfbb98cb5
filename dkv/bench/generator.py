"""The loop of the load generator: it keeps every connection busy for a given time.

The load is closed: an operation begins when another one has ended, so a slow cluster gets fewer
requests. docs/benchmarks.md says what that hides.
"""

import gc
import time
from typing import Any, NamedTuple

import zmq
from zmq.backend import zmq_poll

from dkv.bench.connection import SESSION_OUTSTANDING, Load, LoadConnection, LoadCounts, now_us
from dkv.bench.latency import Latencies
from dkv.client.connections import NodeSockets, describe_socket_error
from dkv.client.node_socket import CurveKeys, NodeSocket
from dkv.errors import Code, Misconfigured, RequestError, request_error
from dkv.limits import CLIENT_WINDOW_BYTES, MIB, MS, SECOND

_POLLIN = int(zmq.POLLIN)
_MAINTAIN_MS = 50  # how often connections, leaders and deadlines are checked
_MEMBERS_US = 500 * MS  # how often the nodes are asked who leads
_DOWN_US = 500 * MS  # a connection that is down for so long moves to another node
_MOVING_US = 1_000 * MS
_CLOSE_US = 500 * MS
_GRACE_US = 500 * MS
_REPLY_BYTES_MAX = 32 * MIB


class Target(NamedTuple):
    """`addresses`: name → address. `leader`: if all connections shall go to the leader and follow
    it, its name; if empty, they are spread over the nodes."""

    addresses: dict[str, str]
    leader: str
    credentials: CurveKeys | None
    certificate: bytes


class Shape(NamedTuple):
    """How many connections, how many pending requests in all, and whether writes have sessions."""

    clients: int
    outstanding: int
    in_session: bool


def within_window(value_bytes: int) -> int:
    """How many operations with such values one connection may have under way."""
    return max(CLIENT_WINDOW_BYTES // max(value_bytes, 1), 1)


class Result(NamedTuple):
    """The result of a run. `seconds`, `puts`, `gets`, `thread_us` and `process_us` cover the
    measured time only. The other fields cover everything, including warm-up and the last
    answers."""

    seconds: float
    puts: Latencies
    gets: Latencies
    thread_us: int
    process_us: int
    puts_all: int
    gets_all: int
    errors: dict[str, int]
    unknown: int
    late: int
    moved: int
    fatal: RequestError | None
    why_not: str


class Generator:
    """One run. `stop` may be called from a signal handler."""

    def __init__(self, target: Target, shape: Shape, load: Load) -> None:
        self._target = target
        self._load = load
        self._tally = LoadCounts()
        self._lines = NodeSockets(target.credentials, _REPLY_BYTES_MAX)
        self._leader = target.leader
        self._term = 0
        self._connections: list[LoadConnection] = []
        self._scouts: dict[str, LoadConnection] = {}
        try:
            self._connect_all(shape)
        except zmq.ZMQError as error:
            self._lines.close(linger_ms=0)
            raise Misconfigured(describe_socket_error(error)) from None
        self._asked_us = self._maintained_us = 0
        self._stopped = False
        self._moved = 0
        self._poll_set: list[tuple[zmq.Socket[bytes], int]] = []
        self._by_socket: dict[Any, LoadConnection] = {}
        self._over: list[tuple[Latencies, Latencies]] = []

    def _connect_all(self, shape: Shape) -> None:
        target = self._target
        self._lines.open(self, shape.clients + len(target.addresses))
        room, more = divmod(shape.outstanding, shape.clients)
        for n in range(shape.clients):
            name = target.leader or list(target.addresses)[n % len(target.addresses)]
            address = target.addresses[name]
            own = room + (n < more)
            self._connections.append(self._connect(address, own, shape.in_session))
        self._scouts = {n: self._connect(a, 0, False) for n, a in target.addresses.items()}

    def _connect(self, address: str, room: int, in_session: bool) -> LoadConnection:
        room = min(room, within_window(self._load.value_bytes))
        sessions = -(-room // SESSION_OUTSTANDING) if in_session else 0
        certificate = self._target.certificate
        return LoadConnection(
            self._line, address, certificate, self._load, self._tally, room, sessions
        )

    def _line(self, address: str) -> NodeSocket:
        return self._lines.connect(len(self._lines), address)

    def stop(self) -> None:
        """End the run early."""
        self._stopped = True

    # -- a run -----------------------------------------------------------------------------------
    def wait_ready(self, patience_us: int) -> None:
        """Wait at most so long until all connections can send. For a run with a short warm-up."""
        until_us = now_us() + patience_us
        self._maintain(sending=False)
        while now_us() < until_us and not all(c.is_ready for c in self._connections):
            self._turn(sending=False)

    def run(self, warmup_s: float, seconds: float) -> Result:
        """Warm up, measure, then wait for the last answers. The garbage collector is off meanwhile:
        this code creates no cycles, and the search for them would be measured."""
        gc.collect()
        gc.disable()
        try:
            self._go_on(now_us() + int(warmup_s * SECOND))
            self._renew()
            began_us = now_us()
            thread_ns = time.thread_time_ns()
            process_ns = time.process_time_ns()
            self._go_on(began_us + int(seconds * SECOND))
            measured_s = (now_us() - began_us) / SECOND
            thread_us = (time.thread_time_ns() - thread_ns) // 1_000
            process_us = (time.process_time_ns() - process_ns) // 1_000
            puts, gets = self._renew()
            self._finish()
        finally:
            gc.enable()
            self.close()
        return self._result(measured_s, puts, gets, thread_us, process_us)

    def run_out(self, puts: int, patience_us: int) -> Result:
        """Run until `puts` puts have succeeded. Gives up if none succeeds for `patience_us`."""
        tally = self._tally
        done = -1
        since_us = now_us()
        try:
            while tally.puts.count < puts and not self._has_ended():
                if tally.puts.count > done:
                    done = tally.puts.count
                    since_us = now_us()
                elif now_us() - since_us > patience_us:
                    message = f"the keys could not be written. {self._why_not()}"
                    tally.fatal = request_error(Code.LOST, message, "no")
                self._turn(sending=True)
            self._finish()
        finally:
            self.close()
        return self._result(0.0, Latencies(), Latencies(), 0, 0)

    def _has_ended(self) -> bool:
        return self._stopped or self._tally.fatal is not None

    def _go_on(self, until_us: int) -> None:
        while now_us() < until_us and not self._has_ended():
            self._turn(sending=True)

    def _renew(self) -> tuple[Latencies, Latencies]:
        """Return the histograms since the last call, and begin new ones."""
        tally = self._tally
        past = tally.puts, tally.gets
        self._over.append(past)
        tally.puts = Latencies()
        tally.gets = Latencies()
        return past

    def _finish(self) -> None:
        """Wait for the last answers, then close the sessions."""
        until_us = now_us() + self._load.ttl_ms * MS + _GRACE_US
        while any(c.under_way for c in self._connections) and now_us() < until_us:
            self._turn(sending=False)
        closing = [c for c in self._connections if c.close_sessions()]
        until_us = now_us() + _CLOSE_US
        while any(c.has_sessions and c.up for c in closing) and now_us() < until_us:
            self._turn(sending=False)

    def _result(
        self, seconds: float, puts: Latencies, gets: Latencies, thread_us: int, process_us: int
    ) -> Result:
        self._renew()
        tally = self._tally
        return Result(
            seconds,
            puts,
            gets,
            thread_us,
            process_us,
            sum(p.count for p, _g in self._over),
            sum(g.count for _p, g in self._over),
            dict(tally.errors.most_common()),
            tally.unknown,
            tally.late,
            self._moved,
            tally.fatal,
            self._why_not(),
        )

    def close(self) -> None:
        self._lines.close()

    # -- a turn ----------------------------------------------------------------------------------
    def _turn(self, *, sending: bool) -> None:
        """Wait for replies, read them, and send new requests."""
        for socket, _event in zmq_poll(self._poll_set, _MAINTAIN_MS):
            connection = self._by_socket[socket]
            connection.read_one()
            if sending:
                connection.fill()
        if now_us() - self._maintained_us >= _MAINTAIN_MS * MS:
            self._maintain(sending)

    def _maintain(self, sending: bool) -> None:
        """Do what depends on time, for all connections."""
        at_us = self._maintained_us = now_us()
        for connection in (*self._connections, *self._scouts.values()):
            connection.maintain(at_us)
        self._ask_who_leads(at_us)
        for connection in self._connections:
            self._place(connection, at_us)
            if sending:
                connection.fill()
        self._by_socket = {c.socket: c for c in self._connections}  # scouts are not urgent
        self._poll_set = [(socket, _POLLIN) for socket in self._by_socket]

    def _ask_who_leads(self, at_us: int) -> None:
        for scout in self._scouts.values():
            scout.read()
            found = scout.members
            scout.members = None
            if found and found["leader"] in self._target.addresses and found["term"] >= self._term:
                self._leader = found["leader"]
                self._term = found["term"]
        if at_us - self._asked_us > _MEMBERS_US:
            self._asked_us = at_us
            for scout in self._scouts.values():
                scout.ask_members()

    def _place(self, connection: LoadConnection, at_us: int) -> None:
        """Move the connection to the leader if that is wanted, or away from a node that is down."""
        if connection.target == connection.address:
            better = self._better(connection, at_us)
            if better != connection.address:
                connection.target = better
                connection.moving_us = at_us
        waiting = connection.up and connection.under_way
        if connection.target != connection.address and (
            not waiting or at_us - connection.moving_us > _MOVING_US
        ):
            connection.move(at_us)
            self._moved += 1

    def _better(self, connection: LoadConnection, at_us: int) -> str:
        here = connection.address
        if self._target.leader:
            leader = self._scouts[self._leader]
            return leader.address if leader.up else here
        if connection.up or at_us - connection.down_us < _DOWN_US:
            return here
        others = [s.address for s in self._scouts.values() if s.up]
        return others[self._moved % len(others)] if others else here

    def _why_not(self) -> str:
        """Say what is wrong with the nodes that do not answer."""
        down = {s.address: s.why_not for s in self._scouts.values() if not s.up}
        return "; ".join(f"{address}: {why}" for address, why in down.items())
