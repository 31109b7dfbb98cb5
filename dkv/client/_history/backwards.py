"""Read the history of a prefix from its newest change to its oldest.

A watch only goes forward, so the history is replayed in windows. They grow, so that a reader who
stops early pays little, and one who reads everything needs few of them.
"""

from operator import attrgetter

from dkv._errors import Compacted
from dkv._limits import MAX_LIST_LIMIT
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import Item
from dkv.client._engine import calls
from dkv.client._engine.page_options import PageOptions
from dkv.client._history.bounds import HistoryBounds, read_bounds
from dkv.client._history.replay import Replay
from dkv.client._procedure import Procedure, call
from dkv.client._results import Event, to_event

_FIRST_WINDOW_REVISIONS = 1_024
_WINDOW_GROWTH = 16
# A busy cluster compacts all the time, so the oldest window may lose the race with it.
_MAX_TRIES = 5


class BackwardHistory:
    """The changes with `since < mod_revision <= until`. See `Client.history_prefix`."""

    def __init__(self, prefix: bytes, since: int, until: int | None, consistency: str) -> None:
        self._keys = KeyRange.under(prefix)
        self._since = since
        self._until = until
        self._consistency = consistency
        self._bounds: HistoryBounds | None = None
        self._window = _FIRST_WINDOW_REVISIONS

    def read(self) -> Procedure[list[Event]]:
        """Return the next changes. There are none only at the end."""
        items: list[Item] = []
        failures = 0
        while not items and (self._until is None or self._until > self._since):
            self._bounds = self._bounds or (yield from read_bounds(self._keys, self._consistency))
            try:
                items = yield from self._read_window(self._bounds)
            except Compacted:
                self._bounds = None
                failures += 1
                if failures == _MAX_TRIES:
                    raise
        return list(map(to_event, reversed(items)))

    def _read_window(self, bounds: HistoryBounds) -> Procedure[list[Item]]:
        until = bounds.revision if self._until is None else min(self._until, bounds.revision)
        items: list[Item] = []
        if until > bounds.oldest:
            after = max(until - self._window, bounds.oldest, self._since)
            replay = Replay(self._keys, after, until, may_start_in_gap=True)
            while events := (yield from replay.read()):
                items += events
        else:
            after = self._since
            if bounds.start:
                items = yield from self._read_oldest_state(bounds.oldest, until)
        self._until = after
        self._window *= _WINDOW_GROWTH
        return items

    def _read_oldest_state(self, revision: int, until: int) -> Procedure[list[Item]]:
        """Return the versions that compaction has kept because they were current, oldest first."""
        items = []
        options = PageOptions(revision=revision, limit=MAX_LIST_LIMIT, full=True)
        while True:
            page = yield from call(calls.page(self._keys.start, self._consistency, options))
            items += [item for item in page.items if self._since < item.mod_revision <= until]
            if not page.token:
                return sorted(items, key=attrgetter("mod_revision"))
            options["token"] = page.token
