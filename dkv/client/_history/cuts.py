"""Name the ranges whose history begins later than a reader needs, and say so.

A node reports ranges. People think in folders and keys, so each range gets the narrowest name that
covers it. A name may therefore stand for some keys whose history is longer.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from operator import attrgetter

from dkv._errors import Code, Compacted
from dkv._protocol.long_history import Floor
from dkv._protocol.ranges import KeyRange, common_start
from dkv._text.escaping import quote_key
from dkv._unix_time import format_timestamp_ms
from dkv.client._results import HistoryCut, HistoryStart

EMPTY_REVISION = 1  # The revision of a new cluster, which has no keys.
BACKUP_ADVICE = "for older changes, see `dkvctl backup log URL`"
_MAX_NAMED = 5


def name_floor(floor: Floor) -> HistoryCut:
    """Return the key or the longest prefix that covers a floor's range."""
    start, end = floor.keys
    single_key = floor.keys == KeyRange.only(start)
    if not single_key:
        start = start[: len(common_start(start, end)) + 1]
        while start and not _reaches(KeyRange.under(start), end):
            start = start[:-1]
    return HistoryCut(start, single_key, floor.revision, floor.timestamp_ms)


def _reaches(keys: KeyRange, end: bytes) -> bool:
    return not keys.end or b"" < end <= keys.end


def summarize(keys: KeyRange, floors: Iterable[Floor]) -> HistoryStart:
    """Return where the history of a range begins, given those of its floors that matter."""
    cuts: list[HistoryCut] = []
    named = (name_floor(floor) for floor in floors if floor.revision > EMPTY_REVISION)
    around: list[HistoryCut] = []
    for cut in sorted(named, key=lambda cut: (cut.prefix, cut.single_key, -cut.store_revision)):
        around = [other for other in around if covers(other, cut)]
        if all(other.store_revision < cut.store_revision for other in around):
            cuts.append(cut)
            around.append(cut)
    if not cuts:
        return HistoryStart(0, 0)
    latest = max(cuts, key=attrgetter("store_revision"))
    is_uniform = cuts == [latest] and covers(latest, name_floor(Floor(*keys, 0)))
    return HistoryStart(latest.store_revision, latest.timestamp_ms, () if is_uniform else (*cuts,))


def covers(cut: HistoryCut, other: HistoryCut) -> bool:
    """Return whether one name stands for all keys of another."""
    if cut.single_key:
        return other.single_key and other.prefix == cut.prefix
    return other.prefix.startswith(cut.prefix)


def shorten(cuts: Sequence[HistoryCut], count: int) -> list[HistoryCut]:
    """Replace the most similar of some sorted cuts with their common prefix, until few are left."""
    if len(cuts) <= count:
        return [*cuts]
    shared = [len(common_start(a.prefix, b.prefix)) for a, b in pairwise(cuts)]
    threshold = sorted(shared)[count - 1]
    ends = [index + 1 for index, length in enumerate(shared) if length < threshold]
    return [_merge(cuts[start:end]) for start, end in pairwise([0, *ends, len(cuts)])]


def _merge(cuts: Sequence[HistoryCut]) -> HistoryCut:
    latest = max(cuts, key=attrgetter("store_revision"))
    if len(cuts) == 1:
        return latest
    prefix = common_start(cuts[0].prefix, cuts[-1].prefix)
    return HistoryCut(prefix, False, latest.store_revision, latest.timestamp_ms)


# -- messages ------------------------------------------------------------------------------------
def describe_start(start: HistoryStart, advice: str = BACKUP_ADVICE) -> str:
    """Say that the history was compacted, where it begins, and what to do."""
    if not start.cuts:
        return f"older versions were compacted, and the history begins {_at(start)}; {advice}"
    places = [
        f"{_at(cut)} {'for the key' if cut.single_key else 'under'} {quote_key(cut.prefix)}"
        for cut in start.cuts[:_MAX_NAMED]
    ]
    if rest := start.cuts[_MAX_NAMED:]:
        latest = _at(max(rest, key=attrgetter("store_revision")))
        names = ", ".join(quote_key(cut.prefix) for cut in shorten(rest, _MAX_NAMED))
        places.append(f"{latest} or earlier in {len(rest):,} more, under {names}")
    return f"older versions were compacted, and the history begins {', '.join(places)}; {advice}"


def _at(start: HistoryStart | HistoryCut) -> str:
    since = f" ({format_timestamp_ms(start.timestamp_ms)})" if start.timestamp_ms else ""
    return f"at revision {start.store_revision}{since}"


def compacted_error(point: str, start: HistoryStart, advice: str = BACKUP_ADVICE) -> Compacted:
    """Return the error for a point, such as "revision 5", that is before the history's start."""
    some = " for some keys" if start.cuts else ""
    error = Compacted(Code.COMPACTED, f"{point} is too old{some}: {describe_start(start, advice)}")
    error.oldest_revision = start.store_revision
    return error
