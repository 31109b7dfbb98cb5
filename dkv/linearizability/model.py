"""The state of one key, and how an operation changes it.

If the answer of a write was lost, its revision is unknown. It is higher than the one before and
lower than the next, it is none that a failed condition has excluded, and it becomes exact as soon
as an answer names it. So one state stands for all revisions that are still possible, and a step has
at most one successor.
"""

from typing import NamedTuple

from dkv.linearizability.operation import Operation


class KeyState(NamedTuple):
    """`revision` is exact, or the lowest possible one. For an absent key (`value` None) it is the
    revision of the deletion, while a read answers 0."""

    value: bytes | None = None
    revision: int = 0
    exact: bool = True
    excluded: frozenset[int] = frozenset()  # impossible ones above `revision`, if not exact


ABSENT = KeyState()


def step(operation: Operation, state: KeyState, track_revisions: bool) -> KeyState | None:
    """Return the state after the operation, or None if its answer does not fit. An unknown outcome
    counts as a success, because the search also tries that it never happened. `track_revisions`: whether
    revisions matter."""
    if operation.op == "get":
        return observe(state, operation.revision) if state.value == operation.out else None
    if operation.op == "put":
        return _write(state, operation.value, operation, track_revisions)
    if operation.op == "append":
        return _write(state, (state.value or b"") + (operation.value or b""), operation, track_revisions)
    if operation.op == "cas":
        return _compare_value(operation, state, track_revisions)
    if operation.expected is not None:
        return _compare_revision(operation, state, track_revisions)
    return _delete(operation, state, track_revisions)


def observe(state: KeyState, revision: int | None) -> KeyState | None:
    """Return the state after an answer that named the key's revision, or None if it does not
    fit."""
    if revision is None:
        return state
    if state.value is None or revision == 0:
        return state if state.value is None and revision == 0 else None
    if state.exact:
        return state if revision == state.revision else None
    if revision < state.revision or revision in state.excluded:
        return None
    return KeyState(state.value, revision)


def _exclude(state: KeyState, revision: int) -> KeyState | None:
    """Return the state, knowing that the key is not at this revision (0: that it is not absent)."""
    if state.value is None or revision == 0:
        is_contradiction = state.value is None and revision == 0
        return None if is_contradiction else state
    if state.exact:
        return None if revision == state.revision else state
    excluded = set(state.excluded) | ({revision} if revision >= state.revision else set())
    lowest = state.revision
    while lowest in excluded:
        excluded.discard(lowest)
        lowest += 1
    return KeyState(state.value, lowest, False, frozenset(excluded))


def _write(
    state: KeyState, value: bytes | None, operation: Operation, track_revisions: bool
) -> KeyState | None:
    if not track_revisions:
        return KeyState(value)
    if operation.revision is None:
        return KeyState(value, state.revision + 1, False)
    return KeyState(value, operation.revision) if operation.revision > state.revision else None


def _compare_value(operation: Operation, state: KeyState, track_revisions: bool) -> KeyState | None:
    matches = state.value == operation.source
    if not operation.ok and operation.is_known:
        return None if matches else observe(state, operation.revision)
    return _write(state, operation.value, operation, track_revisions) if matches else None


def _compare_revision(operation: Operation, state: KeyState, track_revisions: bool) -> KeyState | None:
    assert operation.expected is not None
    if not operation.ok and operation.is_known:
        narrowed = _exclude(state, operation.expected)
        return None if narrowed is None else observe(narrowed, operation.revision)
    narrowed = observe(state, operation.expected)
    if narrowed is None:
        return None
    return (
        _delete(operation, narrowed, track_revisions)
        if operation.op == "delete"
        else (_write(narrowed, operation.value, operation, track_revisions))
    )


def _delete(operation: Operation, state: KeyState, track_revisions: bool) -> KeyState | None:
    """Deleting an absent key changes nothing and gets no revision."""
    if operation.narrowed is not None and operation.narrowed != (state.value is not None):
        return None
    if state.value is None:
        return state
    return _write(state, None, operation, track_revisions)
