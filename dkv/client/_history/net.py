"""Add up the changes between two revisions to one difference for each key."""

from bisect import bisect_right
from collections.abc import Sequence
from contextlib import suppress
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import astuple

from dkv._errors import Compacted
from dkv._protocol import ops
from dkv._protocol.long_history import Floor
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import Item, WatchEvent
from dkv._running_work import NameFilter
from dkv.client._engine import calls
from dkv.client._engine.page_options import PageOptions
from dkv.client._history.bounds import HistoryBounds, last_change, read_bounds
from dkv.client._history.cuts import compacted_error, summarize
from dkv.client._history.replay import Replay
from dkv.client._history.scan import read_page, scan
from dkv.client._procedure import Procedure, call, call_all
from dkv.client._results import Difference, to_difference

_ITEM_FIELD_COUNT = len(Item.__struct_fields__)
# The costs of a replay, in keys that a scan passes over in the same time.
_KEYS_PER_EVENT = 10
_BYTES_PER_KEY = 200


class NetChanges(NamedTuple):
    """How a range differs between two revisions.

    Attributes:
        differences: The keys whose value or lease differs, in order.
        cuts: The parts of the range that have no differences here, because their history is gone.
        hidden: The hidden folders that were passed over, and may differ.
    """

    differences: list[Difference]
    cuts: Sequence[Floor] = ()
    hidden: Sequence[bytes] = ()


def diff(
    prefix: bytes, first: int, second: int, consistency: str
) -> Procedure[tuple[list[Difference], Compacted | None]]:
    """Return what `Client.diff` yields, and what it then raises."""
    if second:
        calls.check_revision(second, "second")
    keys = KeyRange.under(prefix)
    bounds = yield from read_bounds(keys, consistency)
    bounds.check(first)
    bounds.check(second or bounds.revision)
    after, through = sorted((first, second or bounds.revision))
    if bounds.oldest <= through < bounds.revision:
        # A replay may end in the revisions that a restore has skipped, but a read rejects them.
        options = PageOptions(revision=through, limit=1, keys_only=True)
        yield from call(calls.page(prefix, consistency, options))
    differences, cuts, _hidden = yield from net_changes(keys, after, through, bounds)
    error = compacted_error(f"revision {after}", summarize(keys, cuts)) if cuts else None
    return differences if first == after else list(map(reverse, differences)), error


def net_changes(
    keys: KeyRange,
    after: int,
    through: int,
    bounds: HistoryBounds,
    author: str | None = None,
    *,
    skip_hidden: bool = False,
) -> Procedure[NetChanges]:
    """Compare a range at two revisions.

    A replay costs for each change, and a scan for each key. Nobody knows the number of changes, so
    a replay goes on until it has wasted as much on repeated keys as a scan would on unchanged ones.

    Args:
        keys: The range.
        after: The earlier revision.
        through: The later revision.
        bounds: The cluster's bounds.
        author: Return only keys that this client has changed. `old` is then the item from before
            its last run of consecutive changes, and so includes what others had written by then.
        skip_hidden: Allow to pass over the names that are hidden below the range's start.
    """
    spans = _Spans(author)
    replay = Replay(keys, after, through, prev_kv=True)
    if not bounds.has_long_history:
        while not replay.is_done:
            spans.add((yield from replay.read()))
        return NetChanges(spans.differences())
    if after >= bounds.oldest:
        with suppress(Compacted):
            if (yield from _try_replay(replay, spans, keys, skip_hidden)):
                return NetChanges(spans.differences())
    op = ops.Changes(*keys, after, through, author, skip_hidden=skip_hidden)
    return (yield from _scan(op))


def _try_replay(
    replay: Replay, spans: _Spans, keys: KeyRange, skip_hidden: bool
) -> Procedure[bool]:
    """Add the changes to `spans`, and return False as soon as a scan would have been cheaper."""
    names = NameFilter(keys.start)
    cost = 0
    key_count = None
    while True:
        events = yield from replay.read()
        repeated = spans.add(events)
        if replay.is_done:
            return True
        if skip_hidden and any(names.find(event.key) for event in events):
            return False  # Most of the keys are probably a queue's, and cost a scan nothing.
        if key_count is None:
            key_count = yield from _count(keys)
        cost += sum(map(_cost_of, repeated))
        if cost > key_count:
            return False


def _count(keys: KeyRange) -> Procedure[int]:
    if keys == KeyRange.only(keys.start):
        return 1
    return (yield from call(calls.page(keys.start, calls.LINEARIZABLE, {"count_only": True}))).count


def _cost_of(event: WatchEvent) -> int:
    size = sum(len(item.value or b"") for item in (event, event.prev_kv) if item)
    return _KEYS_PER_EVENT + size // _BYTES_PER_KEY


class _Spans:
    """The item before each key's changes, and its last change."""

    def __init__(self, author: str | None) -> None:
        self._author = author
        self._spans: dict[bytes, tuple[Item | None, WatchEvent]] = {}

    def add(self, events: list[WatchEvent]) -> list[WatchEvent]:
        """Add the next changes. Return those that a scan would not have had to read."""
        author = self._author
        repeated = []
        for event in events:
            span = self._spans.get(event.key)
            if author is None:
                begins_span = span is None
            else:
                begins_span = event.author == author and (not span or span[1].author != author)
            if begins_span:
                self._spans[event.key] = event.prev_kv, event
            elif span:
                self._spans[event.key] = span[0], event
            if span or not begins_span:
                repeated.append(event)
        return repeated

    def differences(self) -> list[Difference]:
        differences = []
        for _key, (old, last) in sorted(self._spans.items()):
            new = None if last.value is None else Item(*astuple(last)[:_ITEM_FIELD_COUNT])
            if _differ(old, new):
                differences.append(to_difference(old, new, last))
        return differences


def _scan(op: ops.Changes) -> Procedure[NetChanges]:
    result = yield from scan(op)
    cuts = sorted(result.cuts)
    differences = []
    for old, last in zip(result.items[::2], result.items[1::2], strict=True):
        assert last is not None
        # A cut can overtake a page, which then has some keys from before it.
        before = bisect_right(cuts, last.key, key=attrgetter("start"))
        if not (before and cuts[before - 1].keys.contains(last.key)):
            differences.append(to_difference(old, last if last.version else None, last))
    return NetChanges(differences, cuts, result.hidden)


# -- one key -------------------------------------------------------------------------------------
def get_at(key: bytes, revision: int, consistency: str) -> Procedure[Item | None]:
    """Read a key as of a revision, also in the long history. Or say where its history begins."""
    try:
        return (yield from call(calls.get(key, consistency, revision)))
    except Compacted as error:
        compacted = error
    keys = KeyRange.only(key)
    bounds = yield from read_bounds(keys, consistency)
    bounds.check(revision)
    if revision >= bounds.oldest:
        raise compacted
    serializable = calls.serializable_flag(consistency)
    op = ops.Changes(*keys, through=revision, all_versions=True, serializable=serializable)
    # Only a comparison rejects a revision that a restore has skipped.
    comparison = ops.Changes(*keys, revision, revision, serializable=serializable)
    page, _empty = yield from call_all([read_page(op), read_page(comparison)])
    if cuts := [floor for floor in page.cuts if floor.revision > revision]:
        raise compacted_error(f"revision {revision}", summarize(keys, cuts))
    item = next(iter(page.items), None)
    return item if item and item.version else None


def key_change(key: bytes, after: int, through: int) -> Procedure[list[Difference]]:
    """Like `net_changes` for one key, without reading the versions in between."""
    old = yield from get_at(key, after, calls.LINEARIZABLE)
    new = yield from get_at(key, through, calls.LINEARIZABLE)
    if not _differ(old, new):
        return []
    if new:
        return [to_difference(old, new, new)]
    history, _revision = yield from call(last_change(key, calls.LINEARIZABLE))
    return [to_difference(old, None, next(iter(history.versions), None))]


def _differ(old: Item | None, new: Item | None) -> bool:
    return (old and (old.value, old.lease)) != (new and (new.value, new.lease))


def reverse(difference: Difference) -> Difference:
    """Return the difference that undoes this one."""
    return to_difference(difference.new, difference.old, difference)
