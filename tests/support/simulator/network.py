"""The simulated network, and the queue of events that drives the simulation.

    world.loss, duplication, delay_us     what happens to each frame
    world.blocked                         pairs (sender, receiver) whose frames are stopped
    world.queues_frames                          frames that are stopped, or sent to a node that is down,
                                          are queued and delivered afterwards, as a ZeroMQ pipe does

Time is virtual and advances from event to event.
"""

import heapq
from collections.abc import Callable, Iterable
from random import Random

from dkv_actors.net.sockets import PEER_HWM

Link = tuple[str, str]  # sender, receiver


class Network:
    def __init__(self, seed: int, names: Iterable[str]) -> None:
        self.seed = seed
        self.rng = Random(seed)
        self.names = tuple(names)
        self.now_us = 1_000_000
        self.events: list[tuple[int, int, Callable[..., object], tuple[object, ...]]] = []
        self._count = 0
        self.blocked: set[Link] = set()
        self.loss = 0.0
        self.duplication = 0.0
        self.delay_us = (30, 300)
        self.queues_frames = False
        self._queued: dict[Link, list[bytes]] = {}

    # -- events ----------------------------------------------------------------------------------
    def at(self, when_us: int, do: Callable[..., object], *values: object) -> None:
        self._count += 1
        when_us = when_us if when_us > self.now_us else self.now_us
        heapq.heappush(self.events, (when_us, self._count, do, values))

    def after(self, us: int, do: Callable[[], object]) -> None:
        self.at(self.now_us + us, do)

    def run(self, for_us: int) -> None:
        end = self.now_us + for_us
        events = self.events
        while events and events[0][0] <= end:
            self.now_us, _count, do, values = heapq.heappop(events)
            do(*values)
        self.now_us = end

    def random_int(self, low: int, high: int) -> int:
        """Return what randint returns, in a third of the time."""
        return low + int(self.rng.random() * (high - low + 1))

    # -- frames ----------------------------------------------------------------------------------
    def receive(self, sender: str, receiver: str, frame: bytes) -> None:
        raise NotImplementedError  # implemented by the world, which has the nodes

    def is_running(self, name: str) -> bool:
        raise NotImplementedError

    def transmit(self, sender: str, receiver: str, frame: bytes, *, once: bool = False) -> None:
        """Send a frame over the simulated network. With `once` it is never duplicated."""
        copies = 1 + (self.rng.random() < self.duplication and not once)
        for _ in range(copies):
            if self.rng.random() >= self.loss:
                arrives = self.now_us + self.random_int(*self.delay_us)
                self.at(arrives, self._arrive, sender, receiver, frame)

    def _arrive(self, sender: str, receiver: str, frame: bytes) -> None:
        link = sender, receiver
        if link not in self.blocked and self.is_running(receiver):
            self.receive(sender, receiver, frame)
        elif self.queues_frames:
            waiting = self._queued.setdefault(link, [])
            if len(waiting) < PEER_HWM:
                waiting.append(frame)

    def flush(self) -> None:
        """Deliver, in order, the queued frames of nodes that can receive again."""
        for link in [x for x in self._queued if x not in self.blocked and self.is_running(x[1])]:
            for place, frame in enumerate(self._queued.pop(link)):
                arrives = self.now_us + self.delay_us[0] + place * 10
                self.at(arrives, self._arrive, *link, frame)

    # -- cuts ------------------------------------------------------------------------------------
    def partition(self, *names: str) -> None:
        """Stop all frames between these nodes and the others, in both directions."""
        for a in names:
            for b in self.names:
                if b not in names:
                    self.blocked |= {(a, b), (b, a)}

    def heal(self) -> None:
        self.blocked.clear()
        self.flush()
