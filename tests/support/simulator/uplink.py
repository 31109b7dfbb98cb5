"""The outgoing link of a simulated host, which has a limited bandwidth."""

import math
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Protocol

from dkv._limits import SECOND


class Scheduler(Protocol):
    """The part of `Network` that a link needs."""

    now_us: int

    def at(self, when_us: int, callback: Callable[..., object], *args: object) -> None:
        """Schedule a call at a virtual time."""


@dataclass(slots=True)
class _Frame:
    unsent_bytes: float
    on_sent: Callable[[], object]


class Uplink:
    """Sends each connection's frames in order. Busy connections share the link equally, as in TCP.

    Args:
        scheduler: The simulation's clock and event queue.
        bytes_per_s: The bandwidth.
        max_queued_frames: A connection that has this many unsent frames drops further ones.
    """

    def __init__(self, scheduler: Scheduler, bytes_per_s: int, max_queued_frames: int) -> None:
        self._scheduler = scheduler
        self._bytes_per_us = bytes_per_s / SECOND
        self._max_queued_frames = max_queued_frames
        self._queues: dict[Hashable, deque[_Frame]] = {}  # Only those of busy connections.
        self._updated_us = 0

    def send(self, connection: Hashable, size: int, on_sent: Callable[[], object]) -> None:
        """Queue a frame of `size` bytes, and call `on_sent` once its last byte has left."""
        if connection not in self._queues:
            self._advance()
            self._queues[connection] = deque([_Frame(size, on_sent)])
            self._schedule()
        elif len(self._queues[connection]) < self._max_queued_frames:
            self._queues[connection].append(_Frame(size, on_sent))

    def close(self, connection: Hashable) -> None:
        """Discard the unsent frames of a connection."""
        self._advance()
        self._queues.pop(connection, None)
        self._schedule()

    def _advance(self) -> None:
        elapsed_us = self._scheduler.now_us - self._updated_us
        self._updated_us = self._scheduler.now_us
        share = elapsed_us * self._bytes_per_us / max(len(self._queues), 1)
        for connection, queue in list(self._queues.items()):
            queue[0].unsent_bytes -= share
            if queue[0].unsent_bytes < 1:
                queue.popleft().on_sent()
                if not queue:
                    del self._queues[connection]

    def _schedule(self) -> None:
        if self._queues:
            size = min(queue[0].unsent_bytes for queue in self._queues.values())
            duration_us = math.ceil(size * len(self._queues) / self._bytes_per_us)
            self._scheduler.at(self._updated_us + duration_us, self._on_timer, self._updated_us)

    def _on_timer(self, scheduled_us: int) -> None:
        if scheduled_us == self._updated_us:  # Otherwise a later change has set a new timer.
            self._advance()
            self._schedule()
