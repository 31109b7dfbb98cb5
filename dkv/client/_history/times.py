"""Find the revision whose state a range of keys had at a given time."""

from datetime import datetime

from dkv._errors import Code, Compacted, Invalid
from dkv._protocol.ranges import KeyRange
from dkv._unix_time import format_timestamp_ms, to_unix_ms
from dkv.client._history.bounds import MAX_TRIES, HistoryBounds, read_bounds
from dkv.client._history.cuts import EMPTY_REVISION, compacted_error, describe_start, summarize
from dkv.client._history.replay import Replay
from dkv.client._history.scan import read_floors
from dkv.client._procedure import Procedure
from dkv.client._results import HistoryStart


def find_revision(keys: KeyRange, time: datetime, consistency: str) -> Procedure[int]:
    """Do what `Client.revision_at` describes."""
    timestamp_ms = _parse_time(time)
    for tries_left in reversed(range(MAX_TRIES)):
        bounds = yield from read_bounds(keys, consistency)
        try:
            return (yield from _bisect(keys, timestamp_ms, bounds))
        except Compacted as error:
            if bounds.has_long_history:
                break
            if error.oldest_revision <= bounds.oldest or not tries_left:
                raise
    result = yield from read_floors(keys, consistency, timestamp_ms)
    start = summarize(keys, result.floors)
    if not result.revision:
        raise _unproved_error(timestamp_ms, start)
    # Whoever reads at that revision learns which parts of the range are cut.
    if all(floor.revision > max(result.revision, EMPTY_REVISION) for floor in result.floors):
        raise compacted_error(format_timestamp_ms(timestamp_ms), start)
    return result.revision


def _bisect(keys: KeyRange, timestamp_ms: int, bounds: HistoryBounds) -> Procedure[int]:
    """Return the last revision before the range's first later change, which is compacted last."""
    start = bounds.start
    if start.timestamp_ms > timestamp_ms:
        raise compacted_error(format_timestamp_ms(timestamp_ms), start)
    is_proved = not start or start.timestamp_ms != 0
    # The changes up to `low` are not later than the time, and those after `high` are.
    low = middle = bounds.oldest
    high = revision = bounds.revision
    while low < high:
        probe = Replay(keys, middle, high, may_start_in_gap=True, first_page=1)
        events = yield from probe.read()
        if events and events[0].timestamp_ms <= timestamp_ms:
            low = events[0].mod_revision
            is_proved = events[0].timestamp_ms != 0
        else:
            high = middle
            revision = events[0].mod_revision - 1 if events else revision
        middle = (low + high) // 2
    if not is_proved:
        raise _unproved_error(timestamp_ms, start)
    return revision


def _parse_time(time: datetime) -> int:
    if not hasattr(time, "utcoffset"):  # A test may have replaced the class `datetime`.
        raise TypeError(f"`time` must be a datetime, not {type(time).__name__}")
    if time.utcoffset() is None:
        raise Invalid(Code.BAD_REQUEST, "`time` has no time zone; give it one, such as UTC")
    return max(to_unix_ms(time), 0)


def _unproved_error(timestamp_ms: int, start: HistoryStart) -> Compacted:
    message = (
        f"cannot tell which revision was current at {format_timestamp_ms(timestamp_ms)}, because "
        "the times of the oldest changes are unknown (they come from etcd); give a revision"
    )
    if start:
        message += f". Also, {describe_start(start)}"
    error = Compacted(Code.COMPACTED, message)
    error.oldest_revision = start.store_revision
    return error
