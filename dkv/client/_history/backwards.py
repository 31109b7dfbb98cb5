"""Read the history of a prefix from its newest change to its oldest.

A watch only goes forward, so the history is replayed in windows. They grow, so that a reader who
stops early pays little, and one who reads everything needs few of them.
"""

from operator import attrgetter

from msgspec.structs import replace

from dkv._errors import Compacted
from dkv._limits import MAX_LIST_LIMIT
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import Item
from dkv.client._engine import calls
from dkv.client._engine.page_options import PageOptions
from dkv.client._history.bounds import MAX_TRIES, HistoryBounds, read_bounds
from dkv.client._history.replay import Replay
from dkv.client._procedure import Procedure, call
from dkv.client._results import Event, to_event

_FIRST_WINDOW_REVISIONS = 1_024
_WINDOW_GROWTH = 16


class BackwardHistory:
    """The changes with `since < mod_revision <= until`. See `Client.history_prefix`."""

    def __init__(
        self, prefix: bytes, since: int, until: int | None, keys_only: bool, consistency: str
    ) -> None:
        self._keys = KeyRange.under(prefix)
        self._since = since
        self._until = until
        self._keys_only = keys_only
        self._consistency = consistency
        self._bounds: HistoryBounds | None = None
        self._window = _FIRST_WINDOW_REVISIONS

    def read(self) -> Procedure[list[Event]]:
        """Return the next changes. There are none only at the end."""
        events: list[Event] = []
        failures = 0
        while not events and (self._until is None or self._until > self._since):
            self._bounds = self._bounds or (yield from read_bounds(self._keys, self._consistency))
            try:
                events = yield from self._read_window(self._bounds)
            except Compacted:
                self._bounds = None
                failures += 1
                if failures == MAX_TRIES:
                    raise
        return events[::-1]

    def _read_window(self, bounds: HistoryBounds) -> Procedure[list[Event]]:
        until = bounds.revision if self._until is None else min(self._until, bounds.revision)
        events: list[Event] = []
        if until > bounds.oldest:
            after = max(until - self._window, bounds.oldest, self._since)
            replay = Replay(self._keys, after, until, may_start_in_gap=True)
            while page := (yield from replay.read()):
                events += map(self._to_event, page)
        else:
            after = self._since
            if bounds.start:
                events = yield from self._read_oldest_state(bounds.oldest, until)
        self._until = after
        self._window *= _WINDOW_GROWTH
        return events

    def _read_oldest_state(self, revision: int, until: int) -> Procedure[list[Event]]:
        """Return the versions that compaction has kept because they were current, oldest first."""
        items: list[Item] = []
        options = PageOptions(
            revision=revision, limit=MAX_LIST_LIMIT, full=True, keys_only=self._keys_only
        )
        while True:
            page = yield from call(calls.page(self._keys.start, self._consistency, options))
            items += [item for item in page.items if self._since < item.mod_revision <= until]
            if not page.token:
                return list(map(self._to_event, sorted(items, key=attrgetter("mod_revision"))))
            options["token"] = page.token

    def _to_event(self, item: Item) -> Event:
        event = to_event(item)
        if self._keys_only and item.version:
            return replace(event, kind="put", value=None)
        return event
