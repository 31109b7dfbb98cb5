"""Generates linearizable and non-linearizable histories for testing the checker.

Histories come from an atomic store on which every operation takes effect at one instant between its
call and its return, so they are linearizable. A mutation changes one response so that no ordering
can explain it. This is certain because values are unique, so each value identifies its write.

Each mutation function yields (original, replacement) for every operation that it can change.
"""

from collections.abc import Callable, Iterator
from random import Random

from dkv_services.check.linearizability import RecordedOp

# The operations of each kind of history. "cas" (compare-and-set) is conditional on the key's value,
# and "cap" (compare-and-put) on its revision.
KINDS = {
    "revisions": ("get", "get", "put", "cap", "cap", "delete"),
    "values": ("get", "get", "put", "cas", "cas", "delete"),  # The responses have no revisions.
    "appends": ("get", "append"),
}


class Store:
    """An atomic key-value store with a global revision."""

    def __init__(self) -> None:
        self.revision = 0
        self.values: dict[bytes, tuple[bytes, int]] = {}

    def apply(self, operation: RecordedOp) -> RecordedOp:
        """Execute an operation, and return a copy that includes the response."""
        value, mod_revision = self.values.get(operation.key, (None, 0))
        if operation.op == "get":
            return operation._replace(
                read_value=value, revision=mod_revision, store_revision=self.revision
            )
        if operation.op == "cas" and value != operation.expected_value:
            return operation._replace(ok=False)
        if operation.op == "cap" and mod_revision != operation.expected:
            return operation._replace(ok=False, revision=mod_revision, store_revision=self.revision)
        if operation.op == "delete" and value is None:
            return operation._replace(found=False, store_revision=self.revision)
        self.revision += 1
        if operation.op == "delete":
            del self.values[operation.key]
            return operation._replace(
                found=True, revision=self.revision, store_revision=self.revision
            )
        new = (
            (value or b"") + (operation.value or b"")
            if operation.op == "append"
            else operation.value
        )
        assert new is not None
        self.values[operation.key] = new, self.revision
        return operation._replace(revision=self.revision, store_revision=self.revision)


def simulate_history(seed: int, kind: str, count: int = 60) -> list[RecordedOp]:
    """Return a linearizable history of several concurrent clients on a few keys."""
    rng = Random(seed)
    store = Store()
    timeout_probability = rng.choice((0.0, 0.02, 0.1)) if kind != "appends" else 0.02
    keys = [b"k%d" % n for n in range(rng.randint(1, 3))]
    clients = rng.randint(2, 6)
    idle_at = {n: rng.randint(0, 20) for n in range(clients)}
    history = []
    schedule = []
    for number in range(count):
        client = rng.choice(list(idle_at))
        call = idle_at[client] + rng.randint(0, 8)
        effect_time = call + rng.randint(0, 30)
        return_time: int | None = effect_time + rng.randint(0, 30)
        idle_at[client] = (return_time or 0) + 1
        if rng.random() < timeout_probability:
            return_time = None
            effect_time += rng.choice((0, 0, 200))
            # A client whose operation never returns is replaced by a new client.
            idle_at[len(idle_at) + 100] = idle_at.pop(client)
        schedule.append((effect_time, rng.random(), number, client, call, return_time))
    for _effect_time, _tiebreaker, number, client, call, return_time in sorted(schedule):
        request = _generate_operation(rng, store, kind, rng.choice(keys), b"v%d." % number)
        # An operation that times out may or may not take effect. Its response is never recorded.
        recorded_op = (
            request if return_time is None and rng.random() < 0.4 else store.apply(request)
        )
        if return_time is None:
            recorded_op = request
        history.append(recorded_op._replace(client=client, call_time=call, return_time=return_time))
    if kind == "revisions":
        return sorted(history, key=lambda operation: operation.call_time)
    return [
        operation._replace(revision=None, store_revision=None)
        for operation in sorted(history, key=lambda operation: operation.call_time)
    ]


def _generate_operation(
    rng: Random, store: Store, kind: str, key: bytes, value: bytes
) -> RecordedOp:
    op = rng.choice(KINDS[kind])
    request = RecordedOp(op, key, 0, None)
    current_value, mod_revision = store.values.get(key, (None, 0))
    should_match = rng.random() < 0.6
    if op in ("put", "append", "cas", "cap"):
        request = request._replace(value=value)
    if op == "cas":
        return request._replace(expected_value=current_value if should_match else b"no such value")
    if op == "cap":
        return request._replace(
            expected=mod_revision if should_match else rng.randint(0, store.revision + 1)
        )
    return request


# -- mutations -----------------------------------------------------------------------------------
def _filter_successful(history: list[RecordedOp], *ops: str) -> list[RecordedOp]:
    return [
        operation
        for operation in history
        if operation.op in ops and operation.return_time is not None and operation.ok
    ]


def _filter_writes(history: list[RecordedOp]) -> list[RecordedOp]:
    """Return the acknowledged writes, each of which has a unique value."""
    return _filter_successful(history, "put", "cas", "cap")


def _precedes(first: RecordedOp, second: RecordedOp) -> bool:
    assert first.return_time is not None
    return first.key == second.key and first.return_time < second.call_time


def stale_read(history: list[RecordedOp]) -> Iterator[tuple[RecordedOp, RecordedOp]]:
    """Read a value that another write had replaced before the read began."""
    writes = _filter_writes(history)
    for read in _filter_successful(history, "get"):
        newer = [write for write in writes if _precedes(write, read)]
        older = [write for write in writes if any(_precedes(write, n) for n in newer)]
        for write in older:
            yield (
                read,
                read._replace(read_value=write.value, revision=write.revision, store_revision=None),
            )


def unwritten_read(history: list[RecordedOp]) -> Iterator[tuple[RecordedOp, RecordedOp]]:
    """Read a value that nobody wrote."""
    for read in _filter_successful(history, "get"):
        yield read, read._replace(read_value=b"from nowhere")


def future_read(history: list[RecordedOp]) -> Iterator[tuple[RecordedOp, RecordedOp]]:
    """Read a value whose write began after the read had returned."""
    for read in _filter_successful(history, "get"):
        for write in history:
            if write.op in ("put", "cas", "cap") and _precedes(read, write):
                yield (
                    read,
                    read._replace(read_value=write.value, revision=None, store_revision=None),
                )


def lost_write(history: list[RecordedOp]) -> Iterator[tuple[RecordedOp, RecordedOp]]:
    """Read nothing after an acknowledged write, although nobody can have deleted it meanwhile."""
    for read in _filter_successful(history, "get"):
        deletes = [delete for delete in history if delete.op == "delete" and delete.key == read.key]
        for write in _filter_successful(history, "put", "append"):
            # `is_known` is false for an operation that timed out.
            cannot_interfere = (
                (delete.is_known and _precedes(delete, write)) or _precedes(read, delete)
                for delete in deletes
            )
            if _precedes(write, read) and all(cannot_interfere):
                yield read, read._replace(read_value=None, revision=None, store_revision=None)


def double_swap(history: list[RecordedOp]) -> Iterator[tuple[RecordedOp, RecordedOp]]:
    """Let two compare-and-puts succeed at the same revision."""
    winners = {
        (operation.key, operation.expected)
        for operation in _filter_successful(history, "cap")
        if operation.expected
    }
    for operation in history:
        if (
            operation.op == "cap"
            and operation.return_time is not None
            and not operation.ok
            and (operation.key, operation.expected) in winners
        ):
            yield operation, operation._replace(ok=True, revision=None, store_revision=None)


def reused_revision(history: list[RecordedOp]) -> Iterator[tuple[RecordedOp, RecordedOp]]:
    """Give a write the revision of another write, on any key, that returned before it began."""
    writes = [write for write in _filter_writes(history) if write.revision]
    for late in writes:
        for early in writes:
            if (early.return_time or 0) < late.call_time:
                yield late, late._replace(revision=early.revision, store_revision=None)


def lost_append(history: list[RecordedOp]) -> Iterator[tuple[RecordedOp, RecordedOp]]:
    """Omit an append that was acknowledged before the read began."""
    for read in _filter_successful(history, "get"):
        for append in _filter_successful(history, "append"):
            if (
                _precedes(append, read)
                and read.read_value
                and append.value
                and append.value in read.read_value
            ):
                yield (
                    read,
                    read._replace(read_value=read.read_value.replace(append.value, b"", 1) or None),
                )


Mutation = Callable[[list[RecordedOp]], Iterator[tuple[RecordedOp, RecordedOp]]]
MUTATIONS: dict[str, tuple[Mutation, ...]] = {
    "revisions": (
        stale_read,
        unwritten_read,
        future_read,
        lost_write,
        double_swap,
        reused_revision,
    ),
    "values": (stale_read, unwritten_read, future_read, lost_write),
    "appends": (unwritten_read, lost_write, lost_append),
}


def mutate_history(
    history: list[RecordedOp], mutation: Mutation, rng: Random
) -> list[RecordedOp] | None:
    """Return the history with one response changed, or None if the mutation does not apply."""
    candidates = list(mutation(history))
    if not candidates:
        return None
    old, new = rng.choice(candidates)
    return [new if operation is old else operation for operation in history]
