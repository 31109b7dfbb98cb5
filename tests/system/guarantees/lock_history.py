"""The resource that a lock protects, and the judge of what has happened to lock and resource.

The judge does not look at tokens. It takes the order of the holders from the history of the lock's
keys, and times from the monotonic clock, which all processes of a machine share.
"""

import time
from collections.abc import Iterable
from itertools import accumulate
from typing import NamedTuple

from dkv.client import Watch


class Write(NamedTuple):
    """`checked`: when the client last believed that it held the lock."""

    client: str
    lease: int
    checked: float
    is_accepted: bool


class Ledger:
    def __init__(self, checks_tokens: bool) -> None:
        self._checks_tokens = checks_tokens
        self._highest = 0
        self._sent: dict[int, float] = {}  # by lease: its last confirmed grant or renewal
        self.writes: list[Write] = []
        self.stopped: list[tuple[str, int]] = []  # holders, with their leases
        self.turns: dict[int, int] = {}  # by lease: how many have held the lock before it
        self.expired: dict[int, float] = {}  # by lease: when that was seen
        self.client_offsets_h: set[int] = set()
        self.leader_offsets_h: set[int] = set()

    # -- reports of the clients ------------------------------------------------------------------
    def write(self, client: str, token: int, lease: int, checked: float) -> None:
        is_accepted = token >= self._highest or not self._checks_tokens
        self._highest = max(self._highest, token)
        self.writes.append(Write(client, lease, checked, is_accepted))

    def started(self, wall_s: float) -> None:
        self.client_offsets_h.add(_offset_h(wall_s))

    def confirmed(self, lease: int, sent: float) -> None:
        self._sent[lease] = sent

    def trapped(self, client: str, lease: int) -> None:
        self.stopped.append((client, lease))

    # -- the judge -------------------------------------------------------------------------------
    def follow(self, watch: Watch) -> None:
        """Note holders and expiries until the watch of the lock's keys is closed."""
        queue: dict[bytes, int] = {}
        for event in watch:
            self.leader_offsets_h.add(_offset_h(event.wall / 1_000))
            if event.kind == "put":
                queue[event.key] = event.lease
            else:
                del queue[event.key]
                if not event.author:
                    self.expired[event.lease] = time.monotonic()
            if queue:
                self.turns.setdefault(next(iter(queue.values())), len(self.turns))

    def late(self, writes: Iterable[Write]) -> list[Write]:
        """Return those writes that come after one of a later holder."""
        writes = list(writes)
        latest = accumulate([self.turns[write.lease] for write in writes], max)
        return [w for w, turn in zip(writes, latest, strict=True) if self.turns[w.lease] < turn]

    def lifetimes(self) -> list[float]:
        """Return the seconds from the last confirmed renewal to the expiry of each lease."""
        return [at - self._sent[lease] for lease, at in self.expired.items() if lease in self._sent]


def _offset_h(wall_s: float) -> int:
    return round((wall_s - time.time()) / 3_600)
