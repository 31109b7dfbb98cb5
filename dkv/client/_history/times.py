"""Find the revision whose state a range of keys had at a given time."""

from datetime import UTC, datetime, timedelta

from dkv._errors import Code, Compacted, Invalid
from dkv._protocol.ranges import KeyRange
from dkv.client._history.bounds import (
    MAX_TRIES,
    HistoryBounds,
    compacted_error,
    describe_start,
    format_time,
    read_bounds,
)
from dkv.client._history.replay import Replay
from dkv.client._procedure import Procedure


def find_revision(keys: KeyRange, time: datetime, consistency: str) -> Procedure[int]:
    """Return the last revision before the range's first change after a time, by bisection.

    Of all revisions with that state, this is the one that compaction reaches last.

    Raises:
        Compacted: The history begins after that time, or nothing shows that it does not.
    """
    timestamp_ms = _to_unix_ms(time)
    for _ in range(MAX_TRIES - 1):
        bounds = yield from read_bounds(keys, consistency)
        try:
            return (yield from _bisect(keys, timestamp_ms, bounds))
        except Compacted as error:
            if error.oldest_revision <= bounds.oldest:
                raise
    return (yield from _bisect(keys, timestamp_ms, (yield from read_bounds(keys, consistency))))


def _bisect(keys: KeyRange, timestamp_ms: int, bounds: HistoryBounds) -> Procedure[int]:
    start = bounds.start
    if start.timestamp_ms > timestamp_ms:
        raise compacted_error(format_time(timestamp_ms), start)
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
        raise _unproved_error(timestamp_ms, bounds)
    return revision


def _to_unix_ms(time: datetime) -> int:
    if not hasattr(time, "utcoffset"):  # A test may have replaced the class `datetime`.
        raise TypeError(f"`time` must be a datetime, not {type(time).__name__}")
    if time.utcoffset() is None:
        raise Invalid(Code.BAD_REQUEST, "`time` has no time zone; give it one, such as UTC")
    return max((time - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1), 0)


def _unproved_error(timestamp_ms: int, bounds: HistoryBounds) -> Compacted:
    message = (
        f"cannot tell which revision was current at {format_time(timestamp_ms)}, because the times "
        "of the oldest changes are unknown (they come from etcd, or the node is older than dkv "
        "2.0); give a revision"
    )
    if bounds.start:
        message += f". Also, {describe_start(bounds.start)}"
    error = Compacted(Code.COMPACTED, message)
    error.oldest_revision = bounds.start.store_revision
    return error
