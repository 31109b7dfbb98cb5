"""Chooses which keys lose their oldest versions when the long history is full.

Only the leader's choice counts, so any release may change this. `busy.py` divides the keys in two:

- Busy ranges may keep a quarter of the limit. The busiest lose their versions first, so a setting
  that is merely changed often outlasts the counters.
- Quiet keys may keep half of it. Beyond that, they share it evenly wherever their names fork, so
  the largest branches of each fork lose their oldest versions.

That frees at least a quarter, and so spreads the cost of a plan over many writes.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from operator import attrgetter, itemgetter
from typing import NamedTuple

from dkv._limits import MAX_SUB_REVISIONS
from dkv._protocol.long_history import MAX_BOUND_BYTES, MAX_CUTS, Cut, narrowest_range
from dkv._protocol.ranges import ALL_KEYS, KeyRange, common_start, end_of_prefix
from dkv_actors.core.kv.cut_policy.busy import Busy, find_busy
from dkv_actors.core.kv.cut_policy.census import (
    Census,
    find_span,
    sort_in_steps,
    take_census,
    without,
)
from dkv_actors.core.kv.keys import Keys
from dkv_actors.core.kv.long_history.floors import Floors
from dkv_actors.core.kv.long_history.kept import VERSION_BYTES, Kept
from dkv_actors.core.kv.steps import KEYS_PER_STEP, Steps

# The floors are one record, and each backup segment has a copy.
MAX_FLOORS = 4_096
# Too many floors or cuts are joined this many at a time, so a folder with a few is left alone.
_CROWD = 128
# A share below 1/32 of that of all quiet keys is not divided further, which keeps the floors few.
_MAX_QUIET_SHARES = 32
_RANGES_PER_STEP = KEYS_PER_STEP // 4
# A revision and a size are sorted as one integer.
_SIZE_BITS = 32


class _Share(NamedTuple):
    """A range, and the size to which the versions of some of its keys must shrink."""

    keys: KeyRange
    names: list[bytes]
    size: int


def plan_cuts(kept: Kept, keys: Keys, limit: int) -> Steps[list[Cut]]:
    """Return cuts that bring the number of floors or the size within its limit, if it is not."""
    if kept.floors and len(kept.floors.starts) > MAX_FLOORS:
        return list(_merge_floors(kept.floors))
    if kept.size <= limit:
        return []
    census = yield from take_census(kept, keys.usage.purged_id // MAX_SUB_REVISIONS)
    busy = yield from find_busy(census, keys)
    shares = yield from _share_among_busy(census, busy, limit // 4)
    names, sizes = yield from _list_quiet(census, busy)
    shares += yield from _share_among_quiet(names, sizes, limit // 2)
    cuts = yield from _find_cuts(kept, shares, census.revision)
    return _join_cuts(sorted(cuts))


# -- shares --------------------------------------------------------------------------------------
def _share_among_busy(census: Census, ranges: list[Busy], total: int) -> Steps[list[_Share]]:
    """Give the least busy ranges all that they need, and return the shares of the others."""
    shares = []
    for count, busy in enumerate(sorted(ranges, key=attrgetter("writes")), 1):
        span = find_span(census.names, busy.keys)
        size = census.sizes[span.stop] - census.sizes[span.start]
        if size > total:
            shares.append(_Share(busy.keys, census.names[span.start : span.stop], total))
        total = max(total - size, 0)
        if not count % _RANGES_PER_STEP:
            yield
    return shares


def _list_quiet(census: Census, ranges: list[Busy]) -> Steps[tuple[list[bytes], Sequence[int]]]:
    """Return `Census.names` and `Census.sizes` without the keys in some sorted ranges."""
    names: list[bytes] = []
    sizes = array("q", [0])
    for count, keys in enumerate(without(ALL_KEYS, [busy.keys for busy in ranges])):
        span = find_span(census.names, keys)
        for start in span[::KEYS_PER_STEP]:
            stop = min(start + KEYS_PER_STEP, span.stop)
            offset = sizes[-1] - census.sizes[start]
            names += census.names[start:stop]
            sizes.extend(offset + size for size in census.sizes[start + 1 : stop + 1])
            if stop < span.stop:
                yield
        if not count % _RANGES_PER_STEP:
            yield
    return names, sizes


def _share_among_quiet(names: list[bytes], sizes: Sequence[int], total: int) -> Steps[list[_Share]]:
    """Divide a size evenly wherever the names fork, and return the shares that are exceeded."""
    shares = []
    pending = [(range(len(names)), total)] if sizes[-1] > total else []
    while pending:
        span, share = pending.pop()
        prefix = common_start(names[span[0]][:MAX_BOUND_BYTES], names[span[-1]])
        if len(span) == 1 or len(prefix) == MAX_BOUND_BYTES or share < total // _MAX_QUIET_SHARES:
            keys = narrowest_range(prefix, single_key=len(span) == 1)
            shares.append(_Share(keys, names[span.start : span.stop], share))
            if not len(shares) % _RANGES_PER_STEP:
                yield
        else:
            branches = {
                branch: sizes[branch.stop] - sizes[branch.start]
                for branch in _find_branches(names, span, len(prefix) + 1)
            }
            level = _find_level(list(branches.values()), share)
            pending += [(branch, level) for branch, size in branches.items() if size > level]
            yield
    return shares


def _find_branches(names: list[bytes], span: range, length: int) -> Iterator[range]:
    """Divide some sorted names by their first bytes."""
    head = itemgetter(slice(length))
    start = span.start
    while start < span.stop:
        stop = bisect_right(names, head(names[start]), start, span.stop, key=head)
        yield range(start, stop)
        start = stop


def _find_level(sizes: Sequence[int], total: int) -> int:
    """Return the highest size to which the largest must shrink, so that all fit into a total."""
    remaining = total
    for count, size in enumerate(sorted(sizes)):
        if size > (level := remaining // (len(sizes) - count)):
            return level
        remaining -= size
    return total


# -- cuts ----------------------------------------------------------------------------------------
def _find_cuts(kept: Kept, shares: list[_Share], highest: int) -> Steps[list[Cut]]:
    """Return the lowest cut that shrinks each range to its share. `highest` leaves nothing."""
    versions: list[list[int]] = [[] for _ in shares]
    versions_by_name: dict[bytes, list[int]] = {}
    for share, own in zip(shares, versions, strict=True):
        if share.size:
            versions_by_name |= dict.fromkeys(share.names, own)
            yield from _pause(len(versions_by_name), len(share.names))
    for batch in kept.batches:
        for name, end_id, size in zip(batch.names, batch.end_ids, batch.sizes, strict=True):
            if name in versions_by_name:
                versions_by_name[name].append(end_id // MAX_SUB_REVISIONS << _SIZE_BITS | size)
        yield
    cuts = []
    visited = 0
    for share, own in zip(shares, versions, strict=True):
        revision = highest
        remaining = share.size
        for version in reversed((yield from sort_in_steps(own))):
            revision, size = divmod(version, 1 << _SIZE_BITS)
            if (remaining := remaining - size - VERSION_BYTES) < 0:
                break
        cuts.append(_widen(share.keys, revision))
        visited += len(own) + 4
        yield from _pause(visited, len(own) + 4)
    return cuts


def _pause(total: int, latest: int) -> Steps[None]:
    """End the step if the latest work has taken a total past another step's worth."""
    if total % KEYS_PER_STEP < latest:
        yield


def _widen(keys: KeyRange, revision: int) -> Cut:
    """Return the narrowest cut that covers a range, and whose bounds are short enough."""
    is_long = len(keys.end) > MAX_BOUND_BYTES
    end = end_of_prefix(keys.end[:MAX_BOUND_BYTES]) if is_long else keys.end
    return Cut(keys.start[:MAX_BOUND_BYTES], end, revision)


def _join_cuts(cuts: list[Cut]) -> list[Cut]:
    """Join the closest of some sorted cuts, until one entry can carry them."""
    while len(cuts) > MAX_CUTS:
        crowds = _find_crowds([cut.start for cut in cuts], len(cuts) - MAX_CUTS)
        for crowd in sorted(crowds, key=attrgetter("start"), reverse=True):
            starts, ends, revisions = zip(*cuts[crowd], strict=True)
            cuts[crowd] = [Cut(starts[0], max(ends) if all(ends) else b"", max(revisions))]
    return cuts


def _merge_floors(floors: Floors) -> Iterator[Cut]:
    """Yield the cuts that level the closest floors, to remove a quarter of `MAX_FLOORS`."""
    starts, revisions = floors.starts, floors.revisions
    for crowd in _find_crowds(starts, MAX_FLOORS // 4):
        # The last floor of a crowd may reach far beyond it.
        yield Cut(starts[crowd][0], starts[crowd][-1], max(revisions[crowd][:-1]))


def _find_crowds(starts: Sequence[bytes], excess: int) -> list[slice]:
    """Return the runs of sorted keys with the longest prefixes, enough to hold an excess."""
    crowds = [slice(last + 1 - _CROWD, last + 1) for last in range(_CROWD - 1, len(starts), _CROWD)]
    crowds.sort(key=lambda crowd: -len(common_start(starts[crowd.start], starts[crowd.stop - 1])))
    return crowds[: excess // _CROWD + 1]
