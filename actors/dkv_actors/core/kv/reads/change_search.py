"""Finds a key range's changes through its keys, so that the cost does not depend on other keys.

A search takes each key's latest version from the key index, and follows the chain of earlier
versions. The ledger of `Usage` has most links in memory. Only a creation is read from the store,
because the key may have existed before.

The alternative is to scan the history of all keys, which is better if the range has many keys and
the history is short, or if most changes are in the range. A scan also finds the oldest changes
first, whereas a search has no result until it is complete. So the two take turns.

An index of the history by key would cost memory for every version, and time for every write.
"""

from array import array
from bisect import bisect_right
from collections import deque
from itertools import islice

from dkv._limits import KIB
from dkv._protocol.ranges import KeyRange
from dkv_actors.core.kv.key_index import latest_id
from dkv_actors.core.kv.reads.watch_poll import WatchPoll
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import KEYS_PER_STEP, STEP_US
from dkv_actors.core.kv.store import SLICE_BYTES
from dkv_actors.core.kv.version import version_bytes

# Together, these limit the memory of all searches to 4 MiB.
MAX_CHANGES = 32_768
MAX_SEARCHES = 16
# The steps that a search gets after a scan has found little.
_STEPS_PER_TURN = 16
# A scan keeps its turn while at least one in this many changes is in the range.
_DENSE_RATIO = 4
# Reading several versions at once is faster. This many take about half a step.
_READ_BATCH = 50
# The estimated CPU times to look up a key, to follow a link in memory, and to sort ids.
_KEY_US = 1
_LINK_US = 2
_SORTED_IDS_PER_US = 8


class ChangeSearch:
    """A search for the changes in a range with `after_id < version_id <= through_id`.

    Between two steps, the state may apply entries, purge, or be replaced by a later one.

    Attributes:
        range: The keys.
        after_id: Rises if the history is compacted during the search.
        through_id: The end of the history when the search began.
        is_complete: Whether all changes have been found.
    """

    def __init__(self, state: State, key_range: KeyRange, after_id: int) -> None:
        self.range = key_range
        self.after_id = after_id
        self.through_id = state.last_id
        self.is_complete = False
        self._next_key: bytes | None = key_range[0]  # None after the last key.
        self._unvisited_ids: list[int] = []
        self._unread_ids: list[int] = []  # Visited, but their link is only in the store.
        self._ids = array("q")
        self._steps_left = 1
        self._is_abandoned = False

    @property
    def has_turn(self) -> bool:
        """Whether the search should take another step before more of the history is scanned."""
        return self._steps_left > 0 and not (self.is_complete or self._is_abandoned)

    def covers(self, key_range: KeyRange, position: int) -> bool:
        """Return whether this search is for a range's next changes after a version id."""
        return self.range == key_range and self.after_id <= position < self.through_id

    def record_scan(self, scanned: int, found: int, wanted: int) -> None:
        """Give the search its next turn, unless a scan is finding changes fast enough."""
        if found < wanted and found * _DENSE_RATIO < scanned:
            self._steps_left = _STEPS_PER_TURN

    def step(self, state: State) -> None:
        """Search for about `STEP_US`."""
        self._steps_left -= 1
        self.after_id = max(self.after_id, state.compacted_id)
        budget = state.budget
        limit_us = budget.spent_us + STEP_US
        while self._unvisited_ids or self._unread_ids or self._next_key is not None:
            if budget.spent_us >= limit_us:
                return
            if self._unvisited_ids:
                self._visit(state, self._unvisited_ids.pop())
            elif self._unread_ids:
                self._read_links(state)
            else:
                self._look_up_keys(state)
            if len(self._ids) > MAX_CHANGES:
                self._abandon(state)
                return
        self._sort(state)
        self.is_complete = True

    def _look_up_keys(self, state: State) -> None:
        assert self._next_key is not None
        remaining_keys = state.keys.between(self._next_key, self.range.end, self.after_id)
        keys = list(islice(remaining_keys, KEYS_PER_STEP))
        self._next_key = next(remaining_keys, None)
        state.budget.charge(len(keys) * _KEY_US)
        latest_ids = map(latest_id, map(state.key_index.get, keys))
        self._unvisited_ids = list(filter(self.after_id.__lt__, latest_ids))

    def _visit(self, state: State, version_id: int) -> None:
        if version_id <= self.after_id:
            return
        if version_id <= self.through_id:
            self._ids.append(version_id)
        state.budget.charge(_LINK_US)
        if replaced_id := state.keys.usage.replaced_id(version_id):
            self._unvisited_ids.append(replaced_id)
        else:
            self._unread_ids.append(version_id)

    def _read_links(self, state: State) -> None:
        ids = [each for each in self._unread_ids[-_READ_BATCH:] if each > self.after_id]
        versions = state.cache.get_many(ids, SLICE_BYTES)
        self._unread_ids[-_READ_BATCH:] = ids[len(versions) :]
        state.budget.charge(len(ids) + sum(map(version_bytes, versions)) // KIB)
        self._unvisited_ids = [version.previous_id for version in versions]

    def _sort(self, state: State) -> None:
        state.budget.charge(len(self._ids) // _SORTED_IDS_PER_US)
        self._ids = array("q", sorted(self._ids))

    def _abandon(self, state: State) -> None:
        """Give up, and keep others from trying again until half of these changes are behind."""
        self._sort(state)
        self.through_id = self._ids[len(self._ids) // 2]
        self._ids = array("q")
        self._is_abandoned = True

    def changes_after(self, position: int, limit: int) -> tuple[list[int], int]:
        """Return a complete search's next ids, and the id up to which that list is complete."""
        first = bisect_right(self._ids, position)
        stop = first + limit
        through_id = self._ids[stop] - 1 if stop < len(self._ids) else self.through_id
        return self._ids[first:stop].tolist(), through_id


class ChangeSearches:
    """The latest searches that took several steps. Later polls continue them or use their result.

    A poll whose search is displaced does not start another. When thousands of watches catch up at
    once, each therefore costs one step, and then they share one scan.
    """

    def __init__(self) -> None:
        self._searches: deque[ChangeSearch] = deque(maxlen=MAX_SEARCHES)

    def advance(self, state: State, poll: WatchPoll, scan_us: int) -> ChangeSearch | None:
        """Return the search for a poll's next changes, after a step if it has the turn.

        Args:
            state: The state to read.
            poll: A poll that is behind the state.
            scan_us: The estimated time for the poll to catch up by scanning.

        Returns:
            None if the poll must scan.
        """
        if poll.position < state.compacted_id:
            return None
        searches = [each for each in self._searches if each.covers(poll.range, poll.position)]
        if searches:
            search = max(searches, key=lambda each: (each.is_complete, each.after_id))
            if search.has_turn:
                search.step(state)
            return search
        return self._start(state, poll, scan_us) if poll.may_start_search else None

    def _start(self, state: State, poll: WatchPoll, scan_us: int) -> ChangeSearch | None:
        poll.may_start_search = False
        # The scan goes on beside the search, which is only worthwhile if it is twice as fast.
        if state.keys.has_more_than(scan_us // (2 * _KEY_US), *poll.range, poll.position):
            return None
        search = ChangeSearch(state, poll.range, poll.position)
        search.step(state)
        if search.is_complete:
            poll.may_start_search = True
        elif scan_us > 2 * STEP_US:
            self._searches.append(search)
        return search
