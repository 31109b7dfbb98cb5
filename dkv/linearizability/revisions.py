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


def clash(operations: Sequence[Operation]) -> Window | None:
    """Return the first pair of answers that breaks a rule."""
    done = [o for o in operations if o.is_known]
    found = chain(_same(operations), _backwards(done), _unseen(done))
    return next(found, None)


def _took(operation: Operation) -> int | None:
    """Return the revision that a write got, or None if it got none or its answer does not tell."""
    return None if operation.observes else operation.revision or None


def _same(operations: Sequence[Operation]) -> Iterator[Window]:
    owners: dict[int, Operation] = {}
    for operation in operations:
        revision = _took(operation)
        if revision is not None:
            if revision in owners:
                yield Window("Two writes have the same revision:", (owners[revision], operation))
            owners[revision] = operation


def _backwards(done: list[Operation]) -> Iterator[Window]:
    """Go through time with the highest revision answered so far. An operation that begins later
    must not be at a lower one."""
    ended = sorted(done, key=lambda o: o.ret or 0)
    highest = 0
    owner = None
    place = 0
    for operation in sorted(done, key=lambda o: o.call):
        while place < len(ended) and (ended[place].ret or 0) < operation.call:
            least = max(ended[place].store or 0, ended[place].revision or 0)
            if least > highest:
                highest = least
                owner = ended[place]
            place += 1
        took = _took(operation)
        at = operation.store if took is None else took
        if owner is None or at is None:
            continue
        if at < highest or (took is not None and at == highest):
            message = "The second began after the first had ended, and is not at a later revision:"
            if took is None:
                message = (
                    "The second began after the first had ended, and is at an earlier revision:"
                )
            yield Window(message, (owner, operation))


def _unseen(done: list[Operation]) -> Iterator[Window]:
    writes: dict[bytes, list[tuple[int, Operation]]] = defaultdict(list)
    for operation in done:
        took = _took(operation)
        if took is not None:
            writes[operation.key].append((took, operation))
    order = {key: sorted(found, key=lambda w: w[0]) for key, found in writes.items()}
    for read in done:
        if read.store is None or not read.revision or _took(read) is not None:
            continue
        known = order.get(read.key, [])
        place = bisect_right(known, read.store, key=lambda w: w[0])
        if place and known[place - 1][0] > read.revision:
            message = (
                "The second is as of a revision at which the first was done, and does not see it:"
            )
            yield Window(message, (known[place - 1][1], read))
