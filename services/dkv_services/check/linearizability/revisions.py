"""Checks that revisions are consistent across keys.

1. No two writes have the same revision.
2. Revisions respect real time. If operation B starts after A returned, B's revision is at least
   A's, and strictly higher if B is a write.
3. A read at store revision R reflects every acknowledged write of its key up to R.

An operation has two revisions. `store_revision` is the one in its response header. For a write,
`revision` is the revision that the write created. For any other operation, it is the key's mod
revision, or 0 if the key is absent.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain

from dkv_services.check.linearizability.counterexample import Counterexample
from dkv_services.check.linearizability.operation import RecordedOp


def find_revision_violation(operations: Sequence[RecordedOp]) -> Counterexample | None:
    """Return the first pair of operations that violates a rule, or None."""
    completed = [op for op in operations if op.is_known]
    violations = chain(
        _find_duplicate_revisions(operations),
        _find_regressions(completed),
        _find_missed_writes(completed),
    )
    return next(violations, None)


def _write_revision(operation: RecordedOp) -> int | None:
    """Return the revision that a write created, or None if there is none or it is unknown."""
    return None if operation.is_read_only else operation.revision or None


def _find_duplicate_revisions(operations: Sequence[RecordedOp]) -> Iterator[Counterexample]:
    writes: dict[int, RecordedOp] = {}
    for operation in operations:
        revision = _write_revision(operation)
        if revision is not None:
            if revision in writes:
                yield Counterexample(
                    "Two writes have the same revision:", (writes[revision], operation)
                )
            writes[revision] = operation


def _find_regressions(completed: list[RecordedOp]) -> Iterator[Counterexample]:
    """Find operations whose revision is behind one that was reported before they started."""
    by_return_time = sorted(completed, key=lambda op: op.return_time or 0)
    highest = 0
    highest_reporter = None
    index = 0
    for operation in sorted(completed, key=lambda op: op.call_time):
        while (
            index < len(by_return_time)
            and (by_return_time[index].return_time or 0) < operation.call_time
        ):
            reported = max(
                by_return_time[index].store_revision or 0, by_return_time[index].revision or 0
            )
            if reported > highest:
                highest = reported
                highest_reporter = by_return_time[index]
            index += 1
        write_revision = _write_revision(operation)
        revision = operation.store_revision if write_revision is None else write_revision
        if highest_reporter is None or revision is None:
            continue
        if revision < highest or (write_revision is not None and revision == highest):
            message = (
                "The second operation started after the first completed, but its revision is not "
                "higher:"
            )
            if write_revision is None:
                message = (
                    "The second operation started after the first completed, but has a lower "
                    "revision:"
                )
            yield Counterexample(message, (highest_reporter, operation))


def _find_missed_writes(completed: list[RecordedOp]) -> Iterator[Counterexample]:
    """Find reads that miss a write at or below the store revision that they report."""
    writes_by_key: dict[bytes, list[RecordedOp]] = defaultdict(list)
    for operation in sorted(completed, key=lambda operation: operation.revision or 0):
        if _write_revision(operation) is not None:
            writes_by_key[operation.key].append(operation)
    for read in completed:
        if read.store_revision is None or not read.revision or _write_revision(read) is not None:
            continue
        writes = writes_by_key[read.key]
        index = bisect_right(writes, read.store_revision, key=lambda write: write.revision or 0)
        if index and (writes[index - 1].revision or 0) > read.revision:
            message = (
                "The read did not see a write that was committed at or before the read's revision:"
            )
            yield Counterexample(message, (writes[index - 1], read))
