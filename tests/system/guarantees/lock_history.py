"""Simulates a resource protected by fencing tokens, and records the history of its lock.

The history is independent of the tokens under test. The order of holders comes from watching the
lock's keys, and times come from the monotonic clock, which all processes on a machine share.

Each client is a process that runs contender.py and competes for the lock.
"""

import time
from collections.abc import Iterable
from typing import NamedTuple

from dkv.client import Watch


class Write(NamedTuple):
    """An attempt to write to the resource.

    Attributes:
        client: The name of the client process.
        lease: The lease with which the client acquired the lock.
        checked_at: The monotonic time at which the client last saw the lock as held.
        is_accepted: Whether the resource accepted the fencing token.
    """

    client: str
    lease: int
    checked_at: float
    is_accepted: bool


class Holder(NamedTuple):
    """A client process, and the lease with which it holds the lock."""

    client: str
    lease: int


class LockHistory:
    """Collects the reports of contender.py, through the `on_` methods, and the lock's events.

    Attributes:
        writes: All write attempts, in arrival order.
        paused_holders: Holders that have paused themselves just before a write.
        holder_order: For each lease, the number of leases that held the lock before it.
        expired_at: For each expired lease, the monotonic time at which the expiry was observed.
        client_offsets_h: The wall clock offsets seen on clients, in hours.
        leader_offsets_h: The wall clock offsets seen on Raft leaders, in hours.
    """

    def __init__(self, checks_tokens: bool) -> None:
        self._checks_tokens = checks_tokens
        self._highest_token = 0
        # For each lease, the send time of its last successful grant or renewal.
        self._renewed_at: dict[int, float] = {}
        self.writes: list[Write] = []
        self.paused_holders: list[Holder] = []
        self.holder_order: dict[int, int] = {}
        self.expired_at: dict[int, float] = {}
        self.client_offsets_h: set[int] = set()
        self.leader_offsets_h: set[int] = set()

    def on_write(self, client: str, token: int, lease: int, checked_at: float) -> None:
        is_accepted = token >= self._highest_token or not self._checks_tokens
        self._highest_token = max(self._highest_token, token)
        self.writes.append(Write(client, lease, checked_at, is_accepted))

    def on_start(self, wall_s: float) -> None:
        self.client_offsets_h.add(_offset_h(wall_s))

    def on_renewal(self, lease: int, sent_at: float) -> None:
        self._renewed_at[lease] = sent_at

    def on_pause(self, client: str, lease: int) -> None:
        self.paused_holders.append(Holder(client, lease))

    def follow(self, watch: Watch) -> None:
        """Record holders and lease expiries until the watch on the lock's keys is closed."""
        # Maps each contender's key to its lease, oldest first. The oldest holds the lock.
        queue: dict[bytes, int] = {}
        for event in watch:
            # `event.timestamp_ms` is the leader's Unix time at the write, in milliseconds.
            self.leader_offsets_h.add(_offset_h(event.timestamp_ms / 1_000))
            if event.kind == "put":
                queue[event.key] = event.lease
            else:
                del queue[event.key]
                if not event.author:  # Only deletes caused by lease expiry have no author.
                    self.expired_at[event.lease] = time.monotonic()
            if queue:
                holder_lease = next(iter(queue.values()))
                self.holder_order.setdefault(holder_lease, len(self.holder_order))

    def find_stale(self, writes: Iterable[Write]) -> list[Write]:
        """Return the writes that follow a write by a later lock holder."""
        stale_writes = []
        latest_position = 0
        for write in writes:
            position = self.holder_order[write.lease]
            if position < latest_position:
                stale_writes.append(write)
            latest_position = max(latest_position, position)
        return stale_writes

    def lifetimes(self) -> list[float]:
        """Return the seconds from the last successful renewal to the expiry of each lease."""
        return [
            expired_at - self._renewed_at[lease]
            for lease, expired_at in self.expired_at.items()
            if lease in self._renewed_at
        ]


def _offset_h(wall_s: float) -> int:
    return round((wall_s - time.time()) / 3_600)
