"""The simulated network, and the event queue that drives the simulation.

Time is virtual: it jumps from one event to the next.

Each node sends to each other node on a connection of its own. When a connection is closed, its
receiver is notified, unless the link is blocked. A power failure or a partition closes nothing.

By default links have no bandwidth, and reorder frames. `limit_links` makes them behave like TCP.
"""

import heapq
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from random import Random

from msgspec import Struct

from dkv._limits import MS
from dkv_actors.runtime.net.sockets import PEER_HWM
from tests.support.simulator.uplink import Uplink

Link = tuple[str, str]  # (sender, receiver)
RECONNECT_US = (100 * MS, 200 * MS)  # ZeroMQ's reconnect interval, with jitter and the handshake.


@dataclass(slots=True)
class PeerConnectionState:
    """A connection from one node to another.

    Attributes:
        id: The routing id by which the receiver knows the connection.
        established_us: Frames that are sent before this time are dropped.
        is_reset: Whether the frames in flight are lost.
    """

    id: bytes
    established_us: int
    is_reset: bool = False


class Event(Struct, order=True):
    """A scheduled call. `sequence` keeps simultaneous events in the order of their scheduling."""

    when_us: int
    sequence: int
    callback: Callable[..., object]
    args: tuple[object, ...]


class Network:
    """An event queue with lossy links. A subclass provides the nodes.

    Attributes:
        now_us: The current virtual time.
        blocked: The links that currently deliver nothing.
        loss: The probability that a frame is lost.
        duplication: The probability that a frame is duplicated.
        delay_us: The minimum and maximum latency of a frame.
        queues_frames: Whether frames for a blocked link or a stopped node are delivered later,
            as ZeroMQ does, instead of being dropped.
        notice_delay_us: The minimum and maximum time, on top of the latency, until a node notices
            that a connection has closed.
        sent_bytes: The size of all frames that nodes have passed to a limited link.
    """

    def __init__(self, seed: int, names: Iterable[str]) -> None:
        self.seed = seed
        self.rng = Random(seed)
        self.names = tuple(names)
        self.now_us = 1_000_000
        self.events: list[Event] = []
        self._event_count = 0
        self.blocked: set[Link] = set()
        self.loss = 0.0
        self.duplication = 0.0
        self.delay_us = (30, 300)
        self.queues_frames = False
        self.notice_delay_us = (0, 3 * MS)
        self.sent_bytes = 0
        self._uplinks: dict[str, Uplink] = {}
        self._queued: dict[Link, list[tuple[bytes, PeerConnectionState]]] = {}
        self._peer_connections: dict[Link, PeerConnectionState] = {}
        self._connection_count = 0

    # -- events ----------------------------------------------------------------------------------
    def at(self, when_us: int, callback: Callable[..., object], *args: object) -> None:
        """Schedule a call at a virtual time, or as soon as possible if that time has passed."""
        self._event_count += 1
        if when_us < self.now_us:
            when_us = self.now_us
        heapq.heappush(self.events, Event(when_us, self._event_count, callback, args))

    def after(self, delay_us: int, callback: Callable[[], object]) -> None:
        self.at(self.now_us + delay_us, callback)

    def run(self, duration_us: int) -> None:
        """Advance virtual time, running all events that become due."""
        end_us = self.now_us + duration_us
        while self.events and self.events[0].when_us <= end_us:
            self._run_next_event()
        self.now_us = end_us

    def _run_next_event(self) -> None:
        event = heapq.heappop(self.events)
        self.now_us = event.when_us
        event.callback(*event.args)

    def random_int(self, low: int, high: int) -> int:
        """Return a random integer in [low, high], three times as fast as `Random.randint`."""
        return low + int(self.rng.random() * (high - low + 1))

    # -- frames ----------------------------------------------------------------------------------
    def receive(self, sender: str, receiver: str, frame: bytes, connection: bytes = b"") -> None:
        """Pass a frame that has arrived to its node."""
        raise NotImplementedError

    def notify_disconnected(self, receiver: str, connection: bytes) -> None:
        """Tell a node that a connection to it has closed."""
        raise NotImplementedError

    def is_running(self, name: str) -> bool:
        raise NotImplementedError

    def limit_links(self, bytes_per_s: int, round_trip_us: int) -> None:
        """Limit what each node can send, and deliver its frames in order after a fixed delay."""
        self._uplinks = {name: Uplink(self, bytes_per_s, PEER_HWM) for name in self.names}
        self.delay_us = (round_trip_us // 2, round_trip_us // 2)

    def transmit(
        self, sender: str, receiver: str, frame: bytes, *, at_most_once: bool = False
    ) -> None:
        """Send a frame, subject to loss and delay, and to duplication unless `at_most_once`."""
        link = sender, receiver
        connection = self._peer_connections.get(link) or self._connect(link, self.now_us)
        if self.now_us < connection.established_us:
            return
        propagate = partial(self._propagate, link, frame, connection, at_most_once)
        # TCP stops sending to a host that does not respond, so such frames take no bandwidth.
        if sender in self._uplinks and link not in self.blocked and self.is_running(receiver):
            self.sent_bytes += len(frame)
            self._uplinks[sender].send(link, len(frame), propagate)
        else:
            propagate()

    def _propagate(
        self, link: Link, frame: bytes, connection: PeerConnectionState, at_most_once: bool
    ) -> None:
        copies = 1 + (self.rng.random() < self.duplication and not at_most_once)
        for _ in range(copies):
            if self.rng.random() >= self.loss:
                arrival_us = self.now_us + self.random_int(*self.delay_us)
                self.at(arrival_us, self._arrive, link, frame, connection)

    def _arrive(self, link: Link, frame: bytes, connection: PeerConnectionState) -> None:
        if connection.is_reset:
            return
        sender, receiver = link
        if link not in self.blocked and self.is_running(receiver):
            self.receive(sender, receiver, frame, connection.id)
        elif self.queues_frames:
            queue = self._queued.setdefault(link, [])
            # ZeroMQ drops frames once the queue reaches its high-water mark (HWM).
            if len(queue) < PEER_HWM:
                queue.append((frame, connection))

    def flush(self) -> None:
        """Deliver, in order, the queued frames of nodes that can receive again."""
        for link in [
            link for link in self._queued if link not in self.blocked and self.is_running(link[1])
        ]:
            for index, (frame, connection) in enumerate(self._queued.pop(link)):
                arrival_us = self.now_us + self.delay_us[0] + index * 10
                self.at(arrival_us, self._arrive, link, frame, connection)

    # -- connections -----------------------------------------------------------------------------
    def reset_connections(self, links: Iterable[Link]) -> None:
        """Reset the established connections on these links. Their senders reconnect."""
        for link in sorted(links):
            connection = self._peer_connections.get(link)
            if connection is not None and connection.established_us <= self.now_us:
                connection.is_reset = True
                self._discard_unsent(link)
                self._announce_close(link, connection)
                self._connect(link, self.now_us + self.random_int(*RECONNECT_US))

    def _drop_connections(self, sender: str) -> dict[Link, PeerConnectionState]:
        """Remove and return the connections of a process. Its frames in flight still arrive."""
        links = [(name, receiver) for name, receiver in self._peer_connections if name == sender]
        for link in links:
            self._discard_unsent(link)
        return {link: self._peer_connections.pop(link) for link in links}

    def _discard_unsent(self, link: Link) -> None:
        sender, _receiver = link
        if sender in self._uplinks:
            self._uplinks[sender].close(link)

    def _connect(self, link: Link, established_us: int) -> PeerConnectionState:
        self._connection_count += 1
        connection = PeerConnectionState(b"%d" % self._connection_count, established_us)
        self._peer_connections[link] = connection
        return connection

    def _announce_close(self, link: Link, connection: PeerConnectionState) -> None:
        _sender, receiver = link
        if link not in self.blocked and self.is_running(receiver):
            delay_us = self.random_int(*self.delay_us) + self.random_int(*self.notice_delay_us)
            self.at(self.now_us + delay_us, self.notify_disconnected, receiver, connection.id)

    # -- partitions --------------------------------------------------------------------------------
    def partition(self, *names: str) -> None:
        """Stop all frames between these nodes and the others, in both directions."""
        for inside in names:
            for outside in self.names:
                if outside not in names:
                    self.blocked |= {(inside, outside), (outside, inside)}

    def heal(self) -> None:
        self.blocked.clear()
        self.flush()
