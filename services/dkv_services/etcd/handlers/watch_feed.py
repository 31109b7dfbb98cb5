"""The feed: a single dkv watch of all keys, whose events are fanned out to all etcd watches.

As in etcd, a watch is either *synced* and gets its events from the feed, or *unsynced*: its stream
then reads from history, as the watch's user, until the watch has caught up. A watch becomes
unsynced when its stream's queue is full, when the feed skips revisions, and when permissions
change. So a watch never misses an event, and a slow watch never blocks the feed.

The feed reads as an admin, so its polls do not check any user's permissions. The node checks them
only when a watch reads from history. Both kinds of read return `access_version`, which changes
whenever the cluster's permissions do. If the feed sees a new version, each user's watch becomes
unsynced, so that the node authorizes its key range again.

With one feed, a progress request costs one local read, however many watches its stream has. The
Kubernetes API server sends ten a second, which a dkv watch per etcd watch would multiply.
"""

import asyncio
from collections import Counter, defaultdict, deque
from time import perf_counter
from typing import NamedTuple, Protocol

from dkv._limits import KIB
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import UNKNOWN_ACCESS_VERSION
from dkv.client import Compacted
from dkv_actors.core.limits import (
    MAX_WATCHES,
    MAX_WATCHES_PER_CONNECTION,
    MAX_WATCHES_PER_PRINCIPAL,
)
from dkv_services.etcd.budgets import Budget
from dkv_services.etcd.handlers.range_tree import RangeTree, find_ranges, insert_range, remove_range
from dkv_services.etcd.handlers.watch_announcer import WatchAnnouncer
from dkv_services.etcd.handlers.watch_history import (
    ChangeBatch,
    KeyChange,
    PushedPolls,
    RevisionTooLargeError,
    SendRequest,
    WatchPosition,
    read_changes,
    read_current_position,
)
from dkv_services.etcd.limits import (
    ETCD_FRAGMENT_BYTES,
    ETCD_MIN_REVISION_BYTES,
    ETCD_RECENT_BYTES,
    ETCD_REVISION_MEMORY_DIVISOR,
    ETCD_STREAM_QUEUE_BYTES,
)
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.scheduler import create_shared_task

_LONG_POLL_MS = 10_000
# The feed serves all users, so these limits bound what one user may cost it per batch. Beyond
# them, the user's watches become unsynced, and catch up using the user's own share of CPU time.
_MAX_MATCHES = 200_000  # Pairs of a change and a watched range that contains it.
_MAX_DELIVERY_S = 0.1
_NO_POSITION = WatchPosition(b"", 0, UNKNOWN_ACCESS_VERSION)  # No watch can sync at this position.


class _RecentBatch(NamedTuple):
    previous_revision: int
    changes: list[KeyChange]
    size: int


class WatchLimits(NamedTuple):
    """Limits of the Watch service. Watches are counted by `watch_weight`.

    Attributes:
        stream_bytes: The limit on one stream's queued events.
        recent_bytes: The size of the feed's cache of recent events.
        revision_bytes: The limit on the events of one revision.
        fragment_bytes: Larger responses are fragmented, if the watch allows that.
        progress_s: The interval between progress notifications.
    """

    watches: int = MAX_WATCHES
    watches_per_user: int = MAX_WATCHES_PER_PRINCIPAL
    watches_per_stream: int = MAX_WATCHES_PER_CONNECTION
    stream_bytes: int = ETCD_STREAM_QUEUE_BYTES
    recent_bytes: int = ETCD_RECENT_BYTES
    revision_bytes: int = ETCD_MIN_REVISION_BYTES
    fragment_bytes: int = ETCD_FRAGMENT_BYTES
    progress_s: float = 5.0


class Watcher(Protocol):
    """The feed's interface to a watch.

    A watch has received all events up to its `position`. While it is synced, it has also received
    all events up to the feed's position.
    """

    keys: KeyRange
    user: str
    budget: Budget  # The resource usage of the watch's user. There is one such object per user.
    position: WatchPosition

    def has_capacity(self) -> bool:
        """Return whether the watch can queue another batch."""

    def deliver(self, changes: list[KeyChange], watch_count: int = 1) -> None:
        """Queue the changes that are after the watch's position.

        Args:
            changes: Changes in the watch's key range.
            watch_count: How many watches, including this one, receive these changes.
        """

    def mark_unsynced(self) -> None:
        """Make the watch catch up from history."""

    def fail(self, error: Exception) -> None:
        """Abort the watch's stream."""


class WatchFeed:
    """The process-wide feed, which polls only while there are watches.

    Attributes:
        position: How far the feed has read.
        progress_waiters: Each `asyncio.Event` in here is set and removed after the next poll.
    """

    def __init__(self, node: NodeView) -> None:
        share_bytes = node.settings.memory_bytes // ETCD_REVISION_MEMORY_DIVISOR
        self.limits = WatchLimits(revision_bytes=max(share_bytes, ETCD_MIN_REVISION_BYTES))
        self.position = _NO_POSITION
        self.progress_waiters: set[asyncio.Event] = set()
        self._node = node
        self._task: asyncio.Task[None] | None = None
        self._watches: set[Watcher] = set()
        self._weight = 0  # The total of `watch_weight` over all watches.
        self._synced: dict[KeyRange, dict[Watcher, None]] = {}
        self._ranges: RangeTree | None = None  # An index of the key ranges in `_synced`.
        # The feed moves on while a watch reads from history, so the watch may still be slightly
        # behind afterwards. It gets the events that it has missed from these recent batches.
        self._recent: deque[_RecentBatch] = deque()
        self._recent_bytes = 0
        self._announcer = WatchAnnouncer(
            node, lambda: [watch.keys for watch in self._watches], lambda: self.position.revision
        )

    def add(self, watch: Watcher, current: WatchPosition) -> bool:
        """Register a new, unsynced watch. Return False if there are too many watches."""
        weight = watch_weight(watch.keys)
        if self._weight + weight > self.limits.watches:
            return False
        if watch.user and watch.budget.watches + weight > self.limits.watches_per_user:
            return False
        self._weight += weight
        watch.budget.watches += weight
        self._watches.add(watch)
        self._announcer.add(watch.keys)
        if self._task is None:
            self.position = current
            # A shared task does not count against any one user's CPU time.
            self._task = create_shared_task(self._poll_forever())
        return True

    def remove(self, watch: Watcher) -> None:
        """Unregister a watch, and stop polling if it was the last."""
        self._unsubscribe(watch)
        self._watches.remove(watch)
        self._weight -= watch_weight(watch.keys)
        watch.budget.watches -= watch_weight(watch.keys)
        if not self._watches and self._task is not None:
            self._task.cancel()
            self._task = None
            self._announcer.stop()
            self._reset()

    def try_sync(self, watch: Watcher) -> bool:
        """Deliver the recent events that a watch has missed, and subscribe it to later events.

        Returns:
            False if the watch must read from history first.
        """
        position = watch.position
        if (
            position.access_version == UNKNOWN_ACCESS_VERSION
            or position.cluster != self.position.cluster
        ):
            return False
        if position.access_version != self.position.access_version:
            return False
        min_revision = self._recent[0].previous_revision if self._recent else self.position.revision
        if position.revision < min_revision:
            return False
        if position.revision < self.position.revision:
            self._deliver_recent(watch)
        if watch.keys not in self._synced:
            self._ranges = insert_range(self._ranges, watch.keys)
        self._synced.setdefault(watch.keys, {})[watch] = None
        return True

    def _deliver_recent(self, watch: Watcher) -> None:
        missed_batches = []
        for batch in reversed(self._recent):
            missed_batches.append(batch)
            if batch.previous_revision <= watch.position.revision:
                break
        for batch in reversed(missed_batches):
            watch.deliver([change for change in batch.changes if watch.keys.contains(change.key)])

    def _unsubscribe(self, watch: Watcher) -> None:
        watches = self._synced.get(watch.keys, {})
        if watch in watches:
            revision = max(watch.position.revision, self.position.revision)
            watch.position = watch.position._replace(revision=revision)
            del watches[watch]
            if not watches:
                del self._synced[watch.keys]
                self._ranges = remove_range(self._ranges, watch.keys)

    def _unsync(self, watches: list[Watcher]) -> None:
        for watch in watches:
            self._unsubscribe(watch)
            watch.mark_unsynced()

    def _reset(self) -> None:
        self._unsync([watch for watches in self._synced.values() for watch in watches])
        self.position = _NO_POSITION
        self._recent_bytes = 0
        self._recent.clear()

    async def _poll_forever(self) -> None:
        polls = PushedPolls(self._node)
        try:
            while True:
                await self._poll(polls.execute)
                for event in self.progress_waiters:
                    event.set()
                self.progress_waiters.clear()
        except Exception as error:  # The dkv client has already retried until its timeout.
            for watch in [*self._watches]:
                watch.fail(error)
        finally:
            polls.close()

    async def _poll(self, send: SendRequest) -> None:
        try:
            batch = await read_changes(
                send,
                self.position,
                self.limits.revision_bytes,
                prev_kv=True,
                wait_ms=_LONG_POLL_MS,
                lazy=True,  # Only the ranges that `_announcer` names are urgent.
            )
        except Compacted, RevisionTooLargeError:
            # The feed cannot read the next revision, so it skips to the current one. All watches
            # become unsynced and read the skipped revisions themselves. Each reads only its own key
            # range, so it may succeed where the feed has failed.
            self._reset()
            self.position = await read_current_position(send)
        else:
            self._fan_out(batch)

    def _fan_out(self, batch: ChangeBatch) -> None:
        if batch.position.access_version != self.position.access_version:
            self._unsync([watch for watches in self._synced.values() for watch in watches])
        spent_s: dict[Budget, float] = defaultdict(float)
        for keys, changes in self._match(batch.changes).items():
            watches = [*self._synced[keys]]
            for watch in watches:
                if spent_s[watch.budget] < _MAX_DELIVERY_S and watch.has_capacity():
                    start_s = perf_counter()
                    watch.deliver(changes, len(watches))
                    spent_s[watch.budget] += perf_counter() - start_s
                else:
                    self._unsync([watch])
        if batch.changes:
            size = sum(change.size() for change in batch.changes)
            self._recent.append(_RecentBatch(self.position.revision, batch.changes, size))
            self._recent_bytes += size
            while self._recent_bytes > self.limits.recent_bytes:
                self._recent_bytes -= self._recent.popleft().size
        self.position = batch.position

    def _match(self, changes: list[KeyChange]) -> dict[KeyRange, list[KeyChange]]:
        """Return the changes of each watched range."""
        by_range: dict[KeyRange, list[KeyChange]] = {}
        matches = 0
        for change in changes:
            for keys in find_ranges(self._ranges, change.key):
                by_range.setdefault(keys, []).append(change)
                matches += 1
            if matches > _MAX_MATCHES:
                self._unsync_costliest_user(by_range)
                matches = 0
        return {
            keys: range_changes for keys, range_changes in by_range.items() if keys in self._synced
        }

    def _unsync_costliest_user(self, by_range: dict[KeyRange, list[KeyChange]]) -> None:
        watches = [watch for keys in by_range for watch in self._synced.get(keys, ())]
        costs = Counter[Budget]()
        for watch in watches:
            costs[watch.budget] += len(by_range[watch.keys])
        ((costliest, _cost),) = costs.most_common(1)
        self._unsync([watch for watch in watches if watch.budget is costliest])


def watch_weight(keys: KeyRange) -> int:
    """Return how much a watch counts against the limits: 1, plus 1 for each KiB of its bounds."""
    return 1 + (len(keys.start) + len(keys.end)) // KIB
