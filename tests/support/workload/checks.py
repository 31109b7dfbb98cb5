"""The checks of what a workload has observed. Each raises `AssertionError` on a violation."""

from collections.abc import Iterable, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

from dkv_services.check.linearizability import KeyVerdict, RecordedOp, check


class Change(NamedTuple):
    """A watch event. `value` is None for a deletion."""

    revision: int
    key: bytes
    value: bytes | None


class WatchLog(NamedTuple):
    """The events that a watch on `prefix` has delivered."""

    prefix: bytes
    changes: list[Change]


class Hold(NamedTuple):
    """A period in which a client had acquired the lock and its lease could not have expired."""

    start_s: float
    end_s: float
    holder: str


def check_linearizable(history: Sequence[RecordedOp]) -> None:
    """Check that the history is linearizable. An inconclusive search is a failure, too."""
    report = check(history)
    explanation = "\n".join((f"the history is {report.verdict.value}", *report.lines()))
    assert report.verdict is KeyVerdict.LINEARIZABLE, explanation


def check_watches(
    logs: Sequence[WatchLog], revisions: range, history: Iterable[RecordedOp]
) -> None:
    """Check that no watch missed, repeated, reordered or altered an event.

    Args:
        logs: The watches, of which the first covers all keys.
        revisions: The revisions that were watched.
        history: The operations during those revisions.
    """
    all_changes = logs[0].changes
    batches = [list(batch) for _, batch in groupby(all_changes, lambda change: change.revision)]
    for revision, batch in zip(revisions, batches, strict=False):
        is_valid = batch[0].revision == revision and len({c.key for c in batch}) == len(batch)
        assert is_valid, f"a watch delivered {batch} for revision {revision}"
    assert len(batches) == len(revisions), f"a watch did not end at revision {revisions[-1]}"
    writes = (op for op in history if op.is_known and not op.is_read_only)
    missed = set(map(_change_made_by, writes)) - set(all_changes)
    assert not missed, f"a watch missed the acknowledged write {min(missed)}"
    for prefix, changes in logs[1:]:
        expected = [change for change in all_changes if change.key.startswith(prefix)]
        assert changes == expected, f"a watch on {prefix!r} differs: {set(changes) ^ set(expected)}"


def _change_made_by(write: RecordedOp) -> Change:
    assert write.revision is not None, f"the acknowledged write {write} has no revision"
    return Change(write.revision, write.key, write.value)


def check_mutual_exclusion(holds: Iterable[Hold]) -> None:
    """Check that the lock never had two holders."""
    for earlier, later in pairwise(sorted(holds)):
        assert earlier.end_s <= later.start_s, f"the lock had two holders: {earlier} and {later}"
