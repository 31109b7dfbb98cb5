"""The simulated network, and the event queue that drives the simulation.

Time is virtual: it jumps from one event to the next.
"""

import heapq
from collections.abc import Callable, Iterable
from random import Random
from typing import NamedTuple

from dkv_actors.net.sockets import PEER_HWM

Link = tuple[str, str]  # (sender, receiver)


class Event(NamedTuple):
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
        self._queued: dict[Link, list[bytes]] = {}

    # -- events ----------------------------------------------------------------------------------
    def at(self, when_us: int, callback: Callable[..., object], *args: object) -> None:
        """Schedule a call at a virtual time, or as soon as possible if that time has passed."""
        self._event_count += 1
        heapq.heappush(
            self.events, Event(max(when_us, self.now_us), self._event_count, callback, args)
        )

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
    def receive(self, sender: str, receiver: str, frame: bytes) -> None:
        """Pass a frame that has arrived to its node."""
        raise NotImplementedError

    def is_running(self, name: str) -> bool:
        raise NotImplementedError

    def transmit(
        self, sender: str, receiver: str, frame: bytes, *, at_most_once: bool = False
    ) -> None:
        """Send a frame, subject to loss and delay, and to duplication unless `at_most_once`."""
        copies = 1 + (self.rng.random() < self.duplication and not at_most_once)
        for _ in range(copies):
            if self.rng.random() >= self.loss:
                arrival_us = self.now_us + self.random_int(*self.delay_us)
                self.at(arrival_us, self._arrive, sender, receiver, frame)

    def _arrive(self, sender: str, receiver: str, frame: bytes) -> None:
        link = sender, receiver
        if link not in self.blocked and self.is_running(receiver):
            self.receive(sender, receiver, frame)
        elif self.queues_frames:
            queue = self._queued.setdefault(link, [])
            # ZeroMQ drops frames once the queue reaches its high-water mark (HWM).
            if len(queue) < PEER_HWM:
                queue.append(frame)

    def flush(self) -> None:
        """Deliver, in order, the queued frames of nodes that can receive again."""
        for link in [
            link for link in self._queued if link not in self.blocked and self.is_running(link[1])
        ]:
            for index, frame in enumerate(self._queued.pop(link)):
                arrival_us = self.now_us + self.delay_us[0] + index * 10
                self.at(arrival_us, self._arrive, *link, frame)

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
