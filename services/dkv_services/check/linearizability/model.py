"""The sequential specification of one key.

A write can be conditional: `cas` compares the key's value, and a write with `expected` compares
the key's revision. The recorded operation has `ok` set to False if its condition failed.

If the response to a write was lost (`is_known` is False), the write's revision is unknown. The
model then tracks a lower bound, until a later response reveals the exact revision. It also tracks
the revisions that are ruled out: if a write that expects revision 7 fails, the revision is not 7.
One state thus represents all possible revisions, which keeps `step` deterministic.
"""

from typing import NamedTuple

from dkv_services.check.linearizability.operation import RecordedOp


class KeyState(NamedTuple):
    """What is known about a key at one point in a linearization.

    Attributes:
        value: The value, or None if the key is absent.
        revision: The revision of the last write. For an absent key this is the revision of the
            delete, although reads report 0.
        exact: False if `revision` is only a lower bound.
        excluded: The revisions above the lower bound that have been ruled out.
    """

    value: bytes | None = None
    revision: int = 0
    exact: bool = True
    excluded: frozenset[int] = frozenset()


ABSENT = KeyState()


def step(operation: RecordedOp, state: KeyState, track_revisions: bool) -> KeyState | None:
    """Apply an operation to a state.

    Args:
        operation: The operation. An unknown outcome is treated as success, because the search
            separately considers that the operation never took effect.
        state: The state before the operation.
        track_revisions: False if the history contains no revisions.

    Returns:
        The next state, or None if the recorded response is impossible in `state`.
    """
    if operation.op == "get":
        return observe(state, operation.revision) if state.value == operation.read_value else None
    if operation.op == "put":
        return _write(state, operation.value, operation, track_revisions)
    if operation.op == "append":
        return _write(
            state, (state.value or b"") + (operation.value or b""), operation, track_revisions
        )
    if operation.op == "cas":
        return _compare_value(operation, state, track_revisions)
    if operation.expected is not None:
        return _compare_revision(operation, state, track_revisions)
    return _delete(operation, state, track_revisions)


def observe(state: KeyState, revision: int | None) -> KeyState | None:
    """Narrow the state to a reported revision, or return None on a contradiction."""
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
    """Rule out a revision (0 means absent), or return None on a contradiction."""
    if state.value is None or revision == 0:
        is_contradiction = state.value is None and revision == 0
        return None if is_contradiction else state
    if state.exact:
        return None if revision == state.revision else state
    excluded = set(state.excluded) | ({revision} if revision >= state.revision else set())
    lower_bound = state.revision
    while lower_bound in excluded:
        excluded.discard(lower_bound)
        lower_bound += 1
    return KeyState(state.value, lower_bound, False, frozenset(excluded))


def _write(
    state: KeyState, value: bytes | None, operation: RecordedOp, track_revisions: bool
) -> KeyState | None:
    if not track_revisions:
        return KeyState(value)
    if operation.revision is None:
        return KeyState(value, state.revision + 1, False)
    return KeyState(value, operation.revision) if operation.revision > state.revision else None


def _compare_value(
    operation: RecordedOp, state: KeyState, track_revisions: bool
) -> KeyState | None:
    matches = state.value == operation.expected_value
    if not operation.ok and operation.is_known:
        return None if matches else observe(state, operation.revision)
    return _write(state, operation.value, operation, track_revisions) if matches else None


def _compare_revision(
    operation: RecordedOp, state: KeyState, track_revisions: bool
) -> KeyState | None:
    assert operation.expected is not None
    if not operation.ok and operation.is_known:
        narrowed = _exclude(state, operation.expected)
        return None if narrowed is None else observe(narrowed, operation.revision)
    narrowed = observe(state, operation.expected)
    if narrowed is None:
        return None
    if operation.op == "delete":
        return _delete(operation, narrowed, track_revisions)
    return _write(narrowed, operation.value, operation, track_revisions)


def _delete(operation: RecordedOp, state: KeyState, track_revisions: bool) -> KeyState | None:
    """Deleting an absent key changes nothing and gets no revision."""
    if operation.found is not None and operation.found != (state.value is not None):
        return None
    if state.value is None:
        return state
    return _write(state, None, operation, track_revisions)
