"""Finds the busy ranges of keys, whose long history goes before that of all others.

A range is *busy* if it is:

- one key that has been written more than 100 times, such as a counter;
- the hidden keys of one folder, such as a queue's, if they have been written as often;
- more than 100 deleted or leased keys with no lasting key between them, such as locks or sessions,
  unless most of them were deleted at once, as by accident.

Every other key is *quiet*. One measure for all keys does not work. By size, a folder of settings is
larger than each of 100 counters. By versions per key, it is busier than a million sessions.

A cut also makes the keys in its range unreadable that have never changed, and so have no old
version. Ranges are therefore checked against the key indexes. Those change between two steps, which
is harmless: the newer keys have nothing to lose yet.
"""

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from dkv._limits import MAX_SUB_REVISIONS
from dkv._protocol.long_history import MAX_BOUND_BYTES
from dkv._protocol.ranges import KeyRange, common_start
from dkv._running_work import NameFilter
from dkv_actors.core.kv.cut_policy.census import Census, find_span, without
from dkv_actors.core.kv.key_index import is_live, latest_id, put_count, unpack_latest
from dkv_actors.core.kv.keys import Keys
from dkv_actors.core.kv.steps import KEYS_PER_STEP, Steps

BUSY_WRITES = 100
# A subfolder with more deleted keys than this is judged by itself, and not with those beside it.
_MAX_LOOSE_KEYS = 16
# A folder that has nothing but more busy ranges than this is one range, which has one name.
_MAX_SIBLINGS = 16
# Up to 1/32 of some deleted keys, at either end, may be settings that merely sort next to them.
_OUTLIER_DIVISOR = 32
# Looking up a range in the indexes takes as long as this many keys.
_KEYS_PER_LOOKUP = 10
_DOT = ord(".")
_HIDDEN = NameFilter(b"")
_BEFORE_NUMBER = re.compile(rb"\D*")


class Busy(NamedTuple):
    """A busy range, and how many writes it is known to have had."""

    keys: KeyRange
    writes: int


def find_busy(census: Census, keys: Keys) -> Steps[list[Busy]]:
    """Return the busy ranges in order. They do not overlap."""
    finder = _Finder(census, keys)
    deleted = yield from finder.add_hidden_and_hot()
    yield from finder.add_deleted(deleted)
    return (yield from finder.join_siblings())


class _Finder:
    def __init__(self, census: Census, keys: Keys) -> None:
        self._census = census
        self._keys = keys
        self._found: list[Busy] = []
        self._work = 0

    def _is_step_over(self, work: int) -> bool:
        self._work += work
        if is_over := self._work >= KEYS_PER_STEP:
            self._work = 0
        return is_over

    def _measure(self, keys: KeyRange) -> Busy:
        # Deleted keys also tell of the writes since the compacted revision.
        deletions = self._keys.deleted.count(keys.start, keys.end or None)
        return Busy(keys, self._census.count(keys) + deletions)

    def add_hidden_and_hot(self) -> Steps[list[bytes]]:
        """Add the busy hidden folders and single keys. Return the other deleted and leased keys."""
        names, counts = self._census.names, self._census.counts
        get_latest = self._keys.index.get
        deleted = []
        position = 0
        while position < len(names):
            start = position
            for name in names[position : position + KEYS_PER_STEP // 4]:
                if _DOT in name and (busy := self._find_hidden(name)):
                    self._found.append(busy)
                    position = find_span(names, busy.keys).stop
                    break
                position += 1
                # The index counts only the puts since the key was last created.
                puts = put_count(get_latest(name))
                versions = counts[position] - counts[position - 1]
                if puts > BUSY_WRITES or versions > BUSY_WRITES:
                    self._found.append(Busy(KeyRange.only(name), max(puts, versions)))
                elif not puts or name in self._keys.leased.lease_by_key:
                    deleted.append(name)
            if self._is_step_over(min(position - start, KEYS_PER_STEP // 4)):
                yield
        return deleted

    def _find_hidden(self, name: bytes) -> Busy | None:
        if (b"/." in name or name[0] == _DOT) and (hidden := _HIDDEN.find(name)):
            self._work += _KEYS_PER_LOOKUP
            busy = self._measure(hidden.keys)
            return busy if busy.writes > BUSY_WRITES else None
        return None

    def add_deleted(self, deleted: list[bytes]) -> Steps[None]:
        """Add the runs of deleted keys, each within the deepest folder that has enough of them."""
        others = [busy.keys for busy in self._found]
        pending = [(b"", range(len(deleted)))]
        while pending:
            folder, span = pending.pop()
            holes = []
            for subfolder in _find_subfolders(folder, deleted, span):
                inside = find_span(deleted, keys := KeyRange.under(subfolder))
                if len(inside) > _MAX_LOOSE_KEYS:
                    holes.append(keys)
                    pending.append((subfolder, inside))
                if self._is_step_over(_KEYS_PER_LOOKUP):
                    yield
            if self._is_step_over(_KEYS_PER_LOOKUP + len(span) // _MAX_LOOSE_KEYS):
                yield
            for part in without(KeyRange.under(folder), holes):
                if len(find_span(deleted, part)) > BUSY_WRITES:
                    yield from self._add_runs(folder, part, deleted, others)

    def _add_runs(
        self, folder: bytes, part: KeyRange, deleted: list[bytes], others: list[KeyRange]
    ) -> Steps[None]:
        first = bisect_left(others, (part.start,))
        stop = bisect_left(others, (part.end,)) if part.end else len(others)
        lasting = yield from self._find_lasting(folder, part, len(find_span(deleted, part)))
        for run in without(part, sorted(lasting + others[first:stop])):
            if self._is_step_over(2):
                yield
            span = find_span(deleted, run)
            if len(span) > BUSY_WRITES and not self._were_deleted_at_once(deleted, span):
                keys = _narrow(folder, run, deleted, span)
                # The changes in between do not count, or deleted settings would seem the busiest.
                count = max(len(span), self._keys.deleted.count(keys.start, keys.end or None))
                self._found.append(Busy(keys, 2 * count))

    def _were_deleted_at_once(self, names: list[bytes], span: range) -> bool:
        probes = [self._keys.index.get(names[position]) for position in span[:: len(span) // 32]]
        self._work += len(probes)
        revisions = Counter(
            latest_id(latest) // MAX_SUB_REVISIONS for latest in probes if not is_live(latest)
        )
        return 2 * max(revisions.values(), default=0) > len(probes)

    def _find_lasting(self, folder: bytes, part: KeyRange, deletions: int) -> Steps[list[KeyRange]]:
        """Return the keys and subfolders of a folder's part that have a lasting key.

        A key lasts if it exists without a lease, and did so before the recent history. The result
        is the whole part if most of its keys exist, which bounds the work.
        """
        keys, census = self._keys, self._census
        lasting: list[KeyRange] = []
        start = part.start
        for _ in range(deletions + KEYS_PER_STEP):
            if self._is_step_over(_KEYS_PER_LOOKUP // 2):
                yield
            key = next(keys.live.iter_from(start), None)
            if key is None or not part.contains(key):
                return lasting
            start = key + b"\0"
            _id, create_revision, _puts = unpack_latest(keys.index.get(key))
            is_old = create_revision <= census.revision or census.count(KeyRange.only(key))
            if is_old and key not in keys.leased.lease_by_key:
                subfolder = _find_subfolder(folder, key)
                lasting.append(KeyRange.under(subfolder) if subfolder else KeyRange.only(key))
                start = lasting[-1].end
        return [part]

    def join_siblings(self) -> Steps[list[Busy]]:
        """Return the ranges in order, with a folder in place of many that are all that it has."""
        by_folder = defaultdict(list)
        for busy in self._found:
            start = busy.keys.start
            by_folder[start[: start.rfind(b"/", 0, -1) + 1]].append(busy)
            if self._is_step_over(1):
                yield
        joined = []
        for folder, siblings in by_folder.items():
            if len(siblings) > _MAX_SIBLINGS and (yield from self._is_all(folder, siblings)):
                joined.append(Busy(KeyRange.under(folder), sum(busy.writes for busy in siblings)))
            else:
                joined += siblings
        return sorted(joined)

    def _is_all(self, folder: bytes, siblings: list[Busy]) -> Steps[bool]:
        for gap in without(KeyRange.under(folder), sorted(busy.keys for busy in siblings)):
            if any(self._keys.ever_between(*gap)):
                return False
            if self._is_step_over(_KEYS_PER_LOOKUP):
                yield
        return True


def _find_subfolder(folder: bytes, key: bytes) -> bytes:
    return key[: key.find(b"/", len(folder), MAX_BOUND_BYTES) + 1]


def _find_subfolders(folder: bytes, names: list[bytes], span: range) -> Iterator[bytes]:
    """Return at least the subfolders with more than `_MAX_LOOSE_KEYS` of some sorted names."""
    probes = (_find_subfolder(folder, names[position]) for position in span[::_MAX_LOOSE_KEYS])
    return filter(None, dict.fromkeys(probes))


def _narrow(folder: bytes, run: KeyRange, names: list[bytes], span: range) -> KeyRange:
    """Narrow a run to what nearly all its names begin with, such as "session:"."""
    outliers = len(span) // _OUTLIER_DIVISOR
    common = common_start(names[span[outliers]], names[span[-1 - outliers]])
    # A range that followed a rising number would leave another floor behind with each cut.
    stem = _BEFORE_NUMBER.match(common, len(folder))
    assert stem
    keys = KeyRange.under(common[: stem.end()])
    if run == KeyRange.under(folder) and folder and find_span(names, keys) == span:
        return run
    return KeyRange(max(run.start, keys.start), min(filter(None, (run.end, keys.end)), default=b""))
