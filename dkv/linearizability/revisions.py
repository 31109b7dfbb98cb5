"""Checks the revisions in the answers across all keys.

1. No two writes have the same revision.
2. Time and revisions agree: if an operation began after an answer, its revision is not lower than
   the one in that answer. The revision of a write is higher.
3. A read at the store's revision s sees every known write of its key up to s.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain

from dkv.linearizability.operation import Operation
from dkv.linearizability.window import Window


def find_revision_violation(operations: Sequence[Operation]) -> Window | None:
    """Return the first pair of answers that breaks a rule."""
    completed = [o for o in operations if o.is_known]
    violations = chain(_find_duplicate_revisions(operations), _find_regressions(completed), _find_missed_writes(completed))
    return next(violations, None)


def _write_revision(operation: Operation) -> int | None:
    """Return the revision that a write got, or None if it got none or its answer does not tell."""
    return None if operation.is_read_only else operation.revision or None


def _find_duplicate_revisions(operations: Sequence[Operation]) -> Iterator[Window]:
    writes: dict[int, Operation] = {}
    for operation in operations:
        revision = _write_revision(operation)
        if revision is not None:
            if revision in writes:
                yield Window("Two writes have the same revision:", (writes[revision], operation))
            writes[revision] = operation


def _find_regressions(completed: list[Operation]) -> Iterator[Window]:
    """Go through time with the highest revision answered so far. An operation that begins later
    must not be at a lower one."""
    by_return_time = sorted(completed, key=lambda o: o.ret or 0)
    highest = 0
    witness = None
    index = 0
    for operation in sorted(completed, key=lambda o: o.call):
        while index < len(by_return_time) and (by_return_time[index].ret or 0) < operation.call:
            reported = max(by_return_time[index].store or 0, by_return_time[index].revision or 0)
            if reported > highest:
                highest = reported
                witness = by_return_time[index]
            index += 1
        write_revision = _write_revision(operation)
        revision = operation.store if write_revision is None else write_revision
        if witness is None or revision is None:
            continue
        if revision < highest or (write_revision is not None and revision == highest):
            message = "The second began after the first had ended, and is not at a later revision:"
            if write_revision is None:
                message = (
                    "The second began after the first had ended, and is at an earlier revision:"
                )
            yield Window(message, (witness, operation))


def _find_missed_writes(completed: list[Operation]) -> Iterator[Window]:
    writes: dict[bytes, list[tuple[int, Operation]]] = defaultdict(list)
    for operation in completed:
        write_revision = _write_revision(operation)
        if write_revision is not None:
            writes[operation.key].append((write_revision, operation))
    order = {key: sorted(violations, key=lambda w: w[0]) for key, violations in writes.items()}
    for read in completed:
        if read.store is None or not read.revision or _write_revision(read) is not None:
            continue
        known = order.get(read.key, [])
        index = bisect_right(known, read.store, key=lambda w: w[0])
        if index and known[index - 1][0] > read.revision:
            message = (
                "The second is as of a revision at which the first was done, and does not see it:"
            )
            yield Window(message, (known[index - 1][1], read))
