"""Compares the optimized linearizability search with a brute-force checker.

The brute-force checker tries every order of a tiny history, and every revision for each write.

"cas" is a put that is conditional on the key's value, and "cap" (compare-and-put) one that is
conditional on its `expected` revision.
"""

from collections.abc import Iterator, Sequence
from random import Random

import pytest

from dkv_services.check.linearizability import KeyVerdict, RecordedOp, check
from dkv_services.check.linearizability.counterexample import Counterexample, _drop_prefix, describe
from dkv_services.check.linearizability.model import ABSENT
from dkv_services.check.linearizability.search import search
from tests.support.model.histories import simulate_history

VALUES = (b"a", b"b")
State = tuple[bytes | None, int]  # A key's value, and the revision of its last change.


# -- the definition ------------------------------------------------------------------------------
def is_linearizable(operations: Sequence[RecordedOp], optional: Sequence[RecordedOp] = ()) -> bool:
    """Try every order of the completed operations together with any subset of the others."""
    revision_limit = max(
        (operation.revision or operation.expected or 0 for operation in (*operations, *optional)),
        default=0,
    )
    return _can_linearize(
        tuple(operations), tuple(optional), (None, 0), revision_limit + len(operations) + 9
    )


def _can_linearize(
    pending: tuple[RecordedOp, ...],
    optional: tuple[RecordedOp, ...],
    state: State,
    revision_limit: int,
) -> bool:
    if not any(operation.is_known for operation in pending):
        return True
    for operation in pending:
        if any(
            other.return_time is not None and other.return_time < operation.call_time
            for other in pending
            if other is not operation
        ):
            continue
        remaining = tuple(other for other in pending if other is not operation)
        if any(
            _can_linearize(remaining, optional, after, revision_limit)
            for after in _next_states(operation, state, revision_limit)
        ):
            return True
    for operation in optional:
        remaining = tuple(other for other in optional if other is not operation)
        if any(
            _can_linearize(pending, remaining, after, revision_limit)
            for after in _next_states(operation, state, revision_limit)
        ):
            return True
    return False


def _next_states(operation: RecordedOp, state: State, revision_limit: int) -> Iterator[State]:
    """Yield the key's possible states after the operation, or none if its response is wrong."""
    value, revision = state
    visible_revision = revision if value is not None else 0
    condition_holds = operation.expected in (None, visible_revision) and (
        operation.op != "cas" or value == operation.expected_value
    )
    if operation.op == "get" or (operation.is_known and not operation.ok):
        matches = (
            value == operation.read_value if operation.op == "get" else not condition_holds
        ) and operation.revision in (None, visible_revision)
        yield from [state] if matches else []
        return
    if not condition_holds or (
        operation.found is not None and operation.found != (value is not None)
    ):
        return
    if operation.op == "delete" and value is None:
        yield state
        return
    new = {"append": (value or b"") + (operation.value or b""), "delete": None}.get(
        operation.op, operation.value
    )
    for new_revision in (
        [operation.revision]
        if operation.revision is not None
        else range(revision + 1, revision_limit)
    ):
        if new_revision > revision:
            yield new, new_revision


# -- tiny histories ------------------------------------------------------------------------------
def generate_history(rng: Random, with_revisions: bool) -> list[RecordedOp]:
    history = []
    for client in range(rng.randint(2, 6)):
        call_time = rng.randint(0, 8)
        return_time = call_time + rng.randint(0, 4) if rng.random() < 0.75 else None
        ops = (
            "get",
            "get",
            "put",
            "delete",
            *(("cap",) * 2 if with_revisions else ("cas", "append")),
        )
        operation = RecordedOp(rng.choice(ops), b"k", call_time, return_time, client=client)
        history.append(_randomize_fields(operation, rng, with_revisions))
    return history


def _randomize_fields(operation: RecordedOp, rng: Random, with_revisions: bool) -> RecordedOp:
    if operation.op in ("put", "append", "cas", "cap"):
        operation = operation._replace(value=rng.choice(VALUES))
    if operation.op == "cas":
        operation = operation._replace(expected_value=rng.choice((None, *VALUES)))
    if operation.op == "cap" or (
        operation.op == "delete" and with_revisions and rng.random() < 0.3
    ):
        operation = operation._replace(expected=rng.randint(0, 4))
    if not operation.is_known:
        return operation
    if operation.op == "get":
        operation = operation._replace(read_value=rng.choice((None, *VALUES, b"ab")))
    if operation.op in ("cas", "cap") or operation.expected is not None:
        operation = operation._replace(ok=rng.random() < 0.6)
    if operation.op == "delete" and operation.ok and rng.random() < 0.5:
        operation = operation._replace(found=rng.random() < 0.5)
    if with_revisions and rng.random() < 0.5 and operation.found is not False:
        min_revision = 0 if operation.op == "get" or not operation.ok else 1
        operation = operation._replace(revision=rng.randint(min_revision, 4))
    return operation


@pytest.mark.parametrize("with_revisions", [False, True])
@pytest.mark.ci
def test_the_search_agrees_with_the_definition(with_revisions: bool) -> None:
    linearizable_count = 0
    for seed in range(3_000):
        history = generate_history(Random(seed), with_revisions)
        expected = is_linearizable(history)
        verdict = search(history).verdict
        assert (verdict is KeyVerdict.LINEARIZABLE) == expected, (seed, history)
        linearizable_count += expected
    assert 500 < linearizable_count < 2_500, linearizable_count


@pytest.mark.ci
@pytest.mark.parametrize("with_revisions", [False, True])
def test_counterexample_fails_regardless_of_omitted_writes(
    with_revisions: bool,
) -> None:
    shortened_count = 0
    for seed in range(600):
        history = generate_history(Random(seed), with_revisions)
        outcome = search(history)
        if outcome.verdict is KeyVerdict.LINEARIZABLE:
            continue
        counterexample = check(history).counterexample
        assert counterexample is not None
        if "order" not in counterexample.message:
            continue  # This counterexample comes from the revision check, not from the search.
        # `blocked_at` is the time beyond which the search could not extend any order.
        started = [
            operation
            for operation in history
            if operation.call_time <= outcome.blocked_at and not operation.is_read_only
        ]
        others = [operation for operation in started if operation not in counterexample.operations]
        assert not is_linearizable(counterexample.operations, others), (seed, history)
        shortened_count += len(counterexample.operations) < len(history)
    assert shortened_count > 50


def test_a_search_that_reaches_its_limit_gives_no_verdict() -> None:
    history = [RecordedOp("append", b"k", 0, 9, value=b"%d" % n) for n in range(9)]
    history.append(RecordedOp("get", b"k", 10, 11, read_value=b"x"))
    outcome = search(history, (), max_states=50)
    assert outcome.verdict is KeyVerdict.GAVE_UP
    assert check(history, 50).verdict is KeyVerdict.GAVE_UP


def test_a_report_of_a_stale_read_shows_only_the_relevant_operations() -> None:
    history = [
        RecordedOp("put", b"k", 100, 110, value=b"old", client=1),
        RecordedOp("get", b"k", 111, 112, read_value=b"old", client=2),
        RecordedOp("put", b"other", 115, 116, value=b"1", client=4),
        RecordedOp("put", b"k", 120, 125, value=b"new", client=1),
        RecordedOp("get", b"k", 130, 131, read_value=b"old", client=2),
        RecordedOp("get", b"k", 140, 141, read_value=b"new", client=3),
    ]
    assert list(check(history).lines()) == [
        "No valid ordering of these operations matches their results:",
        "  client 1  0 to 10   put 'k' = 'old': done",
        "  client 1  20 to 25  put 'k' = 'new': done",
        "  client 2  30 to 31  get 'k': 'old'",
    ]


def test_equal_times_are_concurrent() -> None:
    put = RecordedOp("put", b"k", 1, 5, value=b"v")
    assert check([put, RecordedOp("get", b"k", 5, 6)]).verdict is KeyVerdict.LINEARIZABLE
    assert check([put, RecordedOp("get", b"k", 6, 6)]).verdict is KeyVerdict.NOT_LINEARIZABLE


def test_a_long_report_shows_the_last_operations() -> None:
    long = tuple(RecordedOp("get", b"k", n, n) for n in range(100))
    lines = list(describe(Counterexample("message", long)))
    assert len(lines) == 42
    assert "60 earlier operations" in lines[1]
    assert lines[-1].startswith("  client 0  39 to 39")


def test_long_history_is_reported_as_suffix_with_initial_state() -> None:
    puts = [RecordedOp("put", b"k", 3 * n, 3 * n + 1, value=b"%d" % n) for n in range(100)]
    stale = RecordedOp("get", b"k", 400, 405, read_value=b"98")
    assert list(check([*puts, stale]).lines()) == [
        "No valid ordering of these operations matches their results:",
        "  initial value of the key: '99'",
        "  client 0  0 to 5  get 'k': '98'",
    ]


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["revisions", "values"])
def test_dropping_prefix_never_creates_a_violation(kind: str) -> None:
    """Every suffix is linearizable from one of the final states of its prefix."""
    for seed in range(60):
        history = [
            operation for operation in simulate_history(seed, kind, 200) if operation.key == b"k0"
        ]
        # `_drop_prefix` shortens a history only if the rest is not linearizable. It returns the
        # remaining operations, and the possible states of the key before them.
        assert _drop_prefix(history) == (history, (ABSENT,))
