"""One connection of the load: its sessions, pending messages and replies.

An operation is not retried. If it was refused, lost or not answered in time, its error code is
counted, and the next operation takes its place.
"""

import time
from collections import Counter
from collections.abc import Callable
from operator import attrgetter
from typing import Any, NamedTuple

import zmq
from zmq.backend import Socket as Backend

from dkv.bench.latency import Latencies
from dkv.bench.template import OperationBytes
from dkv.client.node_socket import NodeSocket
from dkv.client.session import SessionSequence
from dkv.errors import Code, RequestError, parse_error
from dkv.limits import MS
from dkv.protocol.frames import Reply, pack_message, read_replies

_ID = attrgetter("id")
_NOBLOCK = int(zmq.NOBLOCK)
_PAUSE_US = 20 * MS  # after a refusal that allows a retry
_ASK_AGAIN_US = 1_000 * MS
_GRACE_US = 250 * MS  # nodes answer until the deadline, and that answer needs time to arrive
_OF_A_SESSION = frozenset((Code.SESSION_LOST, Code.STALE))
SESSION_OUTSTANDING = 512  # half a session's window, so that one slow answer does not stop others

Draw = tuple[bool, bytes]  # whether it is a put, and the key


class Load(NamedTuple):
    """What is sent. `draw` returns the next operation, or None at the end. `give_back` gets each
    operation that did not succeed. `together`: the most operations in a message. `ttl_ms`: the
    deadline."""

    draw: Callable[[], Draw | None]
    give_back: Callable[[Draw], None]
    put: OperationBytes
    get: OperationBytes
    value_bytes: int
    together: int
    ttl_ms: int


class Flight:
    """A message that was sent. `keys` has None for each operation that was answered."""

    __slots__ = ("first", "is_put", "keys", "numbers", "open", "sent_us")

    def __init__(
        self, is_put: bool, keys: list[bytes], numbers: SessionSequence | None, first: int
    ) -> None:
        self.is_put = is_put
        self.numbers = numbers
        self.first = first
        self.keys: list[bytes | None] = [*keys]
        self.open = len(keys)
        self.sent_us = now_us()


class LoadCounts:
    """Results of all connections. The generator replaces `puts` and `gets` after the warm-up."""

    def __init__(self) -> None:
        self.puts = Latencies()
        self.gets = Latencies()
        self.errors: Counter[str] = Counter()
        self.unknown = 0  # puts that may have happened
        self.late = 0  # answers after the deadline
        self.fatal: RequestError | None = None  # an error that every further message would get


def now_us() -> int:
    return time.monotonic_ns() // 1_000


class LoadConnection:
    """`room`: how many more operations may be pending; 0 if it only asks for the members."""

    def __init__(
        self,
        make_line: Callable[[str], NodeSocket],
        address: str,
        certificate: bytes,
        load: Load,
        tally: LoadCounts,
        room: int,
        sessions: int,
    ) -> None:
        self.room = room
        self.up = False
        self.down_us = now_us()  # when it lost its connection
        self.why_not = "no connection came about in time"
        self.target = address  # where it should be connected; it moves when nothing is pending
        self.moving_us = 0
        self.members: dict[str, Any] | None = None  # the last answer
        self._make_line = make_line
        self._certificate = certificate
        self._load = load
        self._tally = tally
        self._line = make_line(address)
        self._flights: dict[int, Flight] = {}  # by the message's id
        self._asked: dict[int, tuple[str, int]] = {}  # other operations, and for which session
        self._sessions = [SessionSequence() for _ in range(sessions)]
        self._asked_us = 0  # when sessions were requested
        self._turn = 0
        self._count = 0
        self._paused_us = 0

    @property
    def address(self) -> str:
        return self._line.address

    @property
    def socket(self) -> "zmq.Socket[bytes]":
        return self._line.socket

    @property
    def under_way(self) -> int:
        return sum(flight.open for flight in self._flights.values())

    @property
    def is_ready(self) -> bool:
        """Whether it is connected, and all its sessions are open."""
        return self.up and all(map(_ID, self._sessions))

    @property
    def has_sessions(self) -> bool:
        return any(s.id for s in self._sessions)

    # -- sending ---------------------------------------------------------------------------------
    def fill(self) -> None:
        """Send as many operations as `room` allows."""
        while self.room and self._may_send():
            draws = self._draw(min(self.room, self._load.together))
            puts: list[bytes] = []
            gets: list[bytes] = []
            for is_put, key in draws:
                (puts if is_put else gets).append(key)
            if not draws or not (self._send_all(True, puts) and self._send_all(False, gets)):
                return

    def _may_send(self) -> bool:
        if not self.up or self.target != self.address:
            return False
        if self._paused_us:
            if now_us() < self._paused_us:
                return False
            self._paused_us = 0
        return all(map(_ID, self._sessions))

    def _draw(self, count: int) -> list[Draw]:
        """Return the next operations; fewer if no more are left."""
        draw = self._load.draw
        draws = []
        for _ in range(count):
            found = draw()
            if found is None:
                break
            draws.append(found)
        return draws

    def _send_all(self, is_put: bool, keys: list[bytes]) -> bool:
        """Send operations of one kind as a message. Returns False if that is not possible now."""
        if not keys:
            return True
        numbers, first = self._number(len(keys)) if is_put and self._sessions else (None, 0)
        session, lowest = (numbers.id, numbers.lowest) if numbers else (0, 0)
        self._count += 1
        op = self._load.put if is_put else self._load.get
        frame = op.message(self._count, session, first, lowest, self._load.ttl_ms, keys)
        flight = Flight(is_put, keys, numbers, first)
        self.room -= len(keys)
        has_room = first or not is_put or not self._sessions
        if has_room and self._send(frame):
            self._flights[self._count] = flight
            return True
        self._end(flight)
        if has_room:
            self._paused_us = now_us() + _PAUSE_US
        return False

    def _number(self, count: int) -> tuple[SessionSequence | None, int]:
        """Return the next session that has room in its window, and the sequence of the first of
        `count` writes."""
        for _ in self._sessions:
            self._turn = (self._turn + 1) % len(self._sessions)
            first = self._sessions[self._turn].allocate(count, 0)
            if first:
                return self._sessions[self._turn], first
        return None, 0

    def _send(self, frame: bytes) -> bool:
        """Send a message. Returns False if the socket is full."""
        try:
            Backend.send(self._line.socket, frame, _NOBLOCK)
        except zmq.Again:
            return False
        return True

    def _ask(self, *op: Any, number: int = 0) -> None:
        """Send an operation that is not part of the load. `number` is that of its session."""
        self._count += 1
        self._asked[self._count] = op[0], number
        self._send(pack_message(self._count, (op,)))

    def ask_members(self) -> None:
        if self.up:
            self._ask("members")

    # -- replies ---------------------------------------------------------------------------------
    def read_one(self) -> None:
        """Read a message that a poll has reported. The next poll reports further ones."""
        self.receive(Backend.recv(self._line.socket, _NOBLOCK))

    def read(self) -> None:
        """Read all replies that have arrived."""
        for frame in self._line.replies():
            self.receive(frame)

    def receive(self, frame: bytes) -> None:
        """Handle a message from the node."""
        try:
            replies = read_replies(frame)
            for reply in replies:
                flight = self._flights.get(reply.id)
                if flight is None:
                    self._spoke(reply)
                else:
                    self._answered(flight, reply)
        except (ValueError, TypeError, LookupError, AttributeError):
            replies = []
        if not replies:
            self._tally.errors["not_understood"] += 1

    def _answered(self, flight: Flight, reply: Reply) -> None:
        """Record the outcome of the operations that a reply answers."""
        if reply.errors:
            self._refused(flight, reply)
            return
        results = reply.results
        load = self._load
        right = 0
        for result in results:
            if flight.is_put:
                right += result >= 1
            elif result is not None:
                right += len(result[0]) == load.value_bytes
        if right < len(results):
            self._tally.errors["wrong_answer"] += len(results) - right
        latencies = self._tally.puts if flight.is_put else self._tally.gets
        latencies.add(now_us() - flight.sent_us, right)
        self._settle(reply.id, flight, reply.place, len(results))

    def _settle(self, number: int, flight: Flight, place: int, count: int) -> None:
        """Note that operations of a message have an answer."""
        self.room += count
        flight.open -= count
        if flight.open:
            flight.keys[place : place + count] = [None] * count
            return
        del self._flights[number]
        if flight.numbers is not None:
            flight.numbers.release(flight.first)

    def _refused(self, flight: Flight, reply: Reply) -> None:
        """Handle a reply with errors: of single operations, or one of the whole message."""
        for fields in reply.errors or ():
            error = parse_error(fields)
            place = fields.get("place")
            keys = [k for k in flight.keys if k] if place is None else [flight.keys[place]]
            self._tally.errors[error.name] += len(keys)
            self._tally.unknown += len(keys) * (error.applied != "no" and flight.is_put)
            for key in keys:
                if key is not None:
                    self._load.give_back((flight.is_put, key))
            self._react(error, flight.numbers)
        if reply.results:
            latencies = self._tally.puts if flight.is_put else self._tally.gets
            right = len(reply.results) - len(reply.errors or ())
            latencies.add(now_us() - flight.sent_us, right)
        self._settle(reply.id, flight, reply.place, len(reply.results) or flight.open)

    def _react(self, error: RequestError, numbers: SessionSequence | None) -> None:
        """Do what an error asks for: present the certificate, open a session, pause or end."""
        if error.code is Code.CERTIFICATE_NEEDED:
            self._present()
        elif error.code is Code.SESSION_LOST and numbers in self._sessions:
            self._sessions[self._sessions.index(numbers)] = SessionSequence()
            self._asked_us = 0
        elif error.retry != "never":
            self._paused_us = now_us() + _PAUSE_US
        elif error.code not in _OF_A_SESSION:
            self._tally.fatal = self._tally.fatal or error

    def _spoke(self, reply: Reply) -> None:
        """Handle a reply to an operation of `_ask`, or one that came after the deadline."""
        what, number = self._asked.pop(reply.id, ("", 0))
        error = parse_error(reply.errors[0]) if reply.errors else None
        if not what:
            self._tally.late += 1
        elif error is not None:
            if what == "present" or (
                what == "open_session"
                and (error.retry == "never" or error.code is Code.SESSIONS_FULL)
            ):
                self._tally.fatal = self._tally.fatal or error
        elif what == "open_session" and not self._sessions[number].id:
            session, ttl_ms = reply.results[0][:2]
            self._sessions[number].begin(session, ttl_ms * MS, 0)
        elif what == "members":
            self.members = reply.results[0]
        elif what == "close_session":
            self._sessions[number].id = 0

    # -- lost messages ---------------------------------------------------------------------------
    def _end(self, flight: Flight) -> None:
        """End a pending message without an answer."""
        self.room += flight.open
        if flight.numbers is not None:
            flight.numbers.release(flight.first)
        for key in flight.keys:
            if key is not None:
                self._load.give_back((flight.is_put, key))

    def _forget(self, numbers: list[int], code: Code) -> None:
        for number in numbers:
            flight = self._flights.pop(number)
            self._end(flight)
            self._tally.errors[code.name.lower()] += flight.open
            self._tally.unknown += flight.open * flight.is_put

    def maintain(self, at_us: int) -> None:
        """Handle changes of the connection, messages past their deadline, and missing sessions."""
        if self._line.has_events():
            self.read()  # replies that came before it
            for up, why in self._line.poll_events(at_us):
                if up:
                    self._rise()
                else:
                    self._fall(at_us, why)
        self._line.maintain(at_us)
        limit_us = at_us - self._load.ttl_ms * MS - _GRACE_US
        self._forget([n for n, f in self._flights.items() if f.sent_us <= limit_us], Code.TIMEOUT)
        if self.up and at_us - self._asked_us > _ASK_AGAIN_US:
            self._open_sessions(at_us)

    def _rise(self) -> None:
        self.up = True
        self._asked_us = 0
        self._present()

    def _fall(self, at_us: int, why: str) -> None:
        self.why_not = why
        if self.up:
            self.up = False
            self.down_us = at_us
            self._forget(list(self._flights), Code.LOST)

    def _present(self) -> None:
        if self._certificate:
            self._ask("present", self._certificate)

    def _open_sessions(self, at_us: int) -> None:
        self._asked_us = at_us
        for number, session in enumerate(self._sessions):
            if not session.id:
                self._ask("open_session", number=number)

    def close_sessions(self) -> bool:
        """Ask the node to close the sessions. Returns whether any are open."""
        for number, session in enumerate(self._sessions):
            if session.id and self.up:
                self._ask("close_session", session.id, number=number)
        return self.up and self.has_sessions

    # -- moving to another node ------------------------------------------------------------------
    def move(self, at_us: int) -> None:
        """Connect to `target`. Operations that are still pending are lost."""
        self._forget(list(self._flights), Code.LOST)
        self._line.close()
        self._line = self._make_line(self.target)
        self.up = False
        self.down_us = at_us
