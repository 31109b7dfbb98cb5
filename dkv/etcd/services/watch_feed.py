"""The feed: one poll of all keys, whose events go to all watches of the port that are up to date.

A watch has *joined* the feed, or is *behind*: then its stream reads for it from history, as its
user, until it can join. A watch falls behind when its stream has no room, when the feed skips
revisions, and when rights change. So a watch never misses an event, and nothing waits for it.

The feed reads as an admin. Each answer names the version of the rights, and the watch of a user is
in the feed only while that is the version under which the node has allowed its range.
"""

import asyncio
from collections import Counter, defaultdict, deque
from time import perf_counter
from typing import NamedTuple, Protocol

from dkv import limits
from dkv.client import Compacted
from dkv.etcd.budgets import Budget
from dkv.etcd.node_view import NodeView
from dkv.etcd.scheduler import create_shared_task
from dkv.etcd.services.range_tree import KeyRange, RangeTree, ranges_with, with_range, without_range
from dkv.etcd.services.watch_history import (
    UNKNOWN_ACCESS,
    Batch,
    Change,
    Position,
    RevisionTooLarge,
    read_changes,
    read_present,
)

_WAIT_MS = 10_000
# The feed works for all users, so one of them may cost it only so much for each batch. Beyond that,
# its watches fall behind, and catch up in the user's own time.
_MATCHES_MAX = 200_000  # pairs of a change and a range that contains it
_DELIVERY_S = 0.1
_NOWHERE = Position(b"", 0, UNKNOWN_ACCESS)  # no watch can join there


class WatchLimits(NamedTuple):
    """dkv/limits.py explains them. A watch counts once more for each KiB of its range."""

    watches: int = limits.MAX_WATCHES
    watches_of_a_user: int = limits.MAX_WATCHES_PER_PRINCIPAL
    watches_of_a_stream: int = limits.MAX_WATCHES_PER_CONNECTION
    stream_bytes: int = limits.ETCD_STREAM_QUEUE_BYTES
    shared_bytes: int = limits.ETCD_QUEUES_SHARED_BYTES
    total_bytes: int = limits.ETCD_MAX_QUEUES_BYTES
    recent_bytes: int = limits.ETCD_RECENT_BYTES
    revision_bytes: int = limits.ETCD_MAX_REVISION_BYTES
    fragment_bytes: int = limits.ETCD_FRAGMENT_BYTES
    progress_s: float = 5.0


class Watcher(Protocol):
    """A watch, as the feed sees it. It has had all events up to `position`; while it is in the
    feed, also those up to the feed's."""

    keys: KeyRange
    user: str
    budget: Budget
    position: Position

    def has_room(self) -> bool: ...

    def take(self, changes: list[Change]) -> None:
        """Queue those of these changes in its range that are after its position."""

    def fall_behind(self) -> None: ...

    def fail(self, error: Exception) -> None: ...


class Feed:
    """It polls only while there are watches.
    Whenever `position` moves, it sets the events in `waiting` and forgets them."""

    def __init__(self, node: NodeView) -> None:
        self.limits = WatchLimits()
        self.position = _NOWHERE
        self.waiting: set[asyncio.Event] = set()
        self._node = node
        self._task: asyncio.Task[None] | None = None
        self._watches: set[Watcher] = set()
        self._weight = 0  # of all watches
        self._joined: dict[KeyRange, dict[Watcher, None]] = {}
        self._ranges: RangeTree | None = None  # the keys of `_joined`
        # The last batches, each with the revision before it and its bytes. They close the gap
        # between the last read of a watch and the feed, which has moved on meanwhile.
        self._recent: deque[tuple[int, list[Change], int]] = deque()
        self._recent_bytes = 0

    def add(self, watch: Watcher, present: Position) -> bool:
        """Count a new watch, which is behind. Returns False if there are too many."""
        weight = weight_of(watch.keys)
        most = self.limits
        if self._weight + weight > most.watches:
            return False
        if watch.user and watch.budget.watches + weight > most.watches_of_a_user:
            return False
        self._weight += weight
        watch.budget.watches += weight
        self._watches.add(watch)
        if self._task is None:
            self.position = present
            self._task = create_shared_task(self._follow())
        return True

    def remove(self, watch: Watcher) -> None:
        self._leave(watch)
        self._watches.remove(watch)
        self._weight -= weight_of(watch.keys)
        watch.budget.watches -= weight_of(watch.keys)
        if not self._watches and self._task is not None:
            self._task.cancel()
            self._task = None
            self._forget_position()

    def join(self, watch: Watcher) -> bool:
        """Give a watch the events that it lacks, and all later ones. Returns False if it must read
        from history first."""
        own = watch.position
        position = self.position
        first = self._recent[0][0] if self._recent else position.revision
        if own.access == UNKNOWN_ACCESS or (watch.user and own.access != position.access):
            return False
        if own.cluster != position.cluster or own.revision < first:
            return False
        lacking = []
        for before, changes, _size in reversed(self._recent):
            lacking.append(changes)
            if before <= own.revision:
                break
        start, end = watch.keys
        for changes in reversed(lacking) if own.revision < position.revision else ():
            watch.take([x for x in changes if start <= x.key and (x.key < end or not end)])
        if watch.keys not in self._joined:
            self._ranges = with_range(self._ranges, watch.keys)
        self._joined.setdefault(watch.keys, {})[watch] = None
        return True

    def _leave(self, watch: Watcher) -> None:
        watches = self._joined.get(watch.keys, {})
        if watch in watches:
            revision = max(watch.position.revision, self.position.revision)
            watch.position = watch.position._replace(revision=revision)
            del watches[watch]
            if not watches:
                del self._joined[watch.keys]
                self._ranges = without_range(self._ranges, watch.keys)

    def _drop(self, watches: list[Watcher]) -> None:
        for watch in watches:
            self._leave(watch)
            watch.fall_behind()

    def _forget_position(self) -> None:
        self._drop([watch for watches in self._joined.values() for watch in watches])
        self.position = _NOWHERE
        self._recent_bytes = 0
        self._recent.clear()

    async def _follow(self) -> None:
        try:
            while True:
                await self._poll()
                for event in self.waiting:
                    event.set()
                self.waiting.clear()
        except Exception as error:  # the client has retried until its deadline
            for watch in [*self._watches]:
                watch.fail(error)

    async def _poll(self) -> None:
        ask = self._node.kv.request
        try:
            batch = await read_changes(
                ask, self.position, self.limits.revision_bytes, previous=True, wait_ms=_WAIT_MS
            )
        except (Compacted, RevisionTooLarge):  # each watch finds out whether that concerns it
            self._forget_position()
            self.position = await read_present(ask)
        else:
            self._hand_out(batch)

    def _hand_out(self, batch: Batch) -> None:
        if batch.position.access != self.position.access:
            self._drop([x for watches in self._joined.values() for x in watches if x.user])
        spent_s: dict[Budget, float] = defaultdict(float)
        for keys, changes in self._match(batch.changes).items():
            for watch in [*self._joined[keys]]:
                if spent_s[watch.budget] < _DELIVERY_S and watch.has_room():
                    start_s = perf_counter()
                    watch.take(changes)
                    spent_s[watch.budget] += perf_counter() - start_s
                else:
                    self._drop([watch])
        if batch.changes:
            size = sum([change.events[1].size for change in batch.changes])
            self._recent.append((self.position.revision, batch.changes, size))
            self._recent_bytes += size
            while self._recent_bytes > self.limits.recent_bytes:
                self._recent_bytes -= self._recent.popleft()[2]
        self.position = batch.position

    def _match(self, changes: list[Change]) -> dict[KeyRange, list[Change]]:
        """Return the changes of each watched range."""
        by_range: dict[KeyRange, list[Change]] = {}
        matches = 0
        for change in changes:
            for keys in ranges_with(self._ranges, change.key):
                by_range.setdefault(keys, []).append(change)
                matches += 1
            if matches > _MATCHES_MAX:
                self._drop_costliest_user(by_range)
                matches = 0
        return {keys: found for keys, found in by_range.items() if keys in self._joined}

    def _drop_costliest_user(self, by_range: dict[KeyRange, list[Change]]) -> None:
        matched = [watch for keys in by_range for watch in self._joined.get(keys, ())]
        costs = Counter[Budget]()
        for watch in matched:
            costs[watch.budget] += len(by_range[watch.keys])
        ((costliest, _cost),) = costs.most_common(1)
        self._drop([watch for watch in matched if watch.budget is costliest])


def weight_of(keys: KeyRange) -> int:
    """Return how often a watch of this range counts."""
    return 1 + (len(keys[0]) + len(keys[1])) // limits.KIB
