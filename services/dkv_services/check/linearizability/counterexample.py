"""Shrinks a non-linearizable history to a small counterexample, and formats it.

Operations are removed for as long as the remainder is still not linearizable. Removal must not
create a new violation. For example, removing a write would leave a read of its value unexplained. A
removed write therefore becomes optional: it may take effect at any time, or never. If no
linearization exists even with that freedom, none exists for the full history. Reads can simply be
dropped.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dkv._text.escaping import escape
from dkv_services.check.linearizability.model import ABSENT, KeyState
from dkv_services.check.linearizability.operation import RecordedOp
from dkv_services.check.linearizability.search import KeyVerdict, find_final_states, search

_MAX_STATES_PER_SEARCH = 2_000  # If a search gives up, the chunk being tested is not removed.
_MAX_TOTAL_STATES = 40_000
_MAX_SEARCHES = 2_000
_MAX_PRINTED_OPERATIONS = 40
_LONG_HISTORY = 64  # Above this many operations, a prefix is dropped before minimizing.
_MAX_INITIAL_STATES = 4


class Counterexample(NamedTuple):
    """A counterexample: a part of a history that is not linearizable by itself.

    Attributes:
        message: Describes the violation.
        operations: The conflicting operations.
        omitted_writes: The number of the key's writes that were removed as irrelevant.
        initial_states: The key's possible states before these operations.
    """

    message: str
    operations: tuple[RecordedOp, ...]
    omitted_writes: int = 0
    initial_states: tuple[KeyState, ...] = (ABSENT,)


def minimize(operations: Sequence[RecordedOp], blocked_at: int) -> Counterexample:
    """Return a counterexample for one key, where no linearization gets past time `blocked_at`."""
    started = [op for op in operations if op.call_time <= blocked_at]
    relevant = [
        op
        for op in started
        if not (op.is_read_only and (op.return_time is None or op.return_time > blocked_at))
    ]
    remaining, initial_states = _drop_prefix(
        sorted(relevant, key=lambda op: (op.call_time, op.return_time or 0))
    )
    minimal = _Reduction(remaining, initial_states).reduce()
    omitted_writes = _count_writes(remaining) - _count_writes(minimal)
    return Counterexample(
        "No valid ordering of these operations matches their results:",
        tuple(minimal),
        omitted_writes,
        initial_states,
    )


def _count_writes(operations: Sequence[RecordedOp]) -> int:
    return sum(not op.is_read_only for op in operations)


def _drop_prefix(operations: list[RecordedOp]) -> tuple[list[RecordedOp], tuple[KeyState, ...]]:
    """Drop the start of a long history, up to a point at which no operation was in flight.

    Writes with an unknown outcome are retained, because they may take effect at any later time.

    Returns:
        The remaining operations, and the key's possible states at the cut.
    """
    cuts_from_end = 1
    cut_points = _find_quiescent_points(operations) if len(operations) > _LONG_HISTORY else []
    while cuts_from_end <= len(cut_points):
        head = operations[: cut_points[-cuts_from_end]]
        tail = operations[cut_points[-cuts_from_end] :]
        initial_states = find_final_states(head) or []
        remaining = [op for op in head if not op.is_known and op.op != "get"] + tail
        if 0 < len(initial_states) <= _MAX_INITIAL_STATES:
            outcome = search(remaining, (), _MAX_STATES_PER_SEARCH, initial_states)
            if outcome.verdict is KeyVerdict.NOT_LINEARIZABLE:
                return remaining, tuple(initial_states)
        cuts_from_end *= 2
    return operations, (ABSENT,)


def _find_quiescent_points(operations: list[RecordedOp]) -> list[int]:
    """Return the indexes at which all earlier operations with a known outcome had returned."""
    indexes = []
    latest_return_time = -1
    for index, operation in enumerate(operations):
        if index and operation.call_time > latest_return_time:
            indexes.append(index)
        latest_return_time = max(latest_return_time, operation.return_time or -1)
    return indexes


class _Reduction:
    """Delta debugging: removes ever smaller chunks while the remainder still fails the check."""

    def __init__(self, operations: list[RecordedOp], initial_states: tuple[KeyState, ...]) -> None:
        self._remaining = operations
        self._initial_states = initial_states
        self._optional: list[RecordedOp] = []
        self._explored_states = 0
        self._searches = 0

    def reduce(self) -> list[RecordedOp]:
        """Return the operations that remain after minimizing.

        Reads are removed first. This favors a counterexample that shows a wrong read next to the
        writes that it contradicts, rather than next to other reads.
        """
        for reads_only in (True, False):
            size = max(len(self._remaining) // 2, 1)
            while self._has_budget():
                changed = self._sweep(size, reads_only)
                if size == 1 and not changed:
                    break
                size = max(size // 2, 1)
        return self._remaining

    def _sweep(self, size: int, reads_only: bool) -> bool:
        """Try to remove each chunk of `size` operations, oldest first. Return True on progress."""
        changed = False
        start = 0
        while start < len(self._remaining) and self._has_budget():
            chunk = self._remaining[start : start + size]
            writes = [op for op in chunk if reads_only and not op.is_read_only]
            remaining = self._remaining[:start] + writes + self._remaining[start + size :]
            optional = self._optional + [
                op for op in chunk if not reads_only and not op.is_read_only
            ]
            if len(writes) < len(chunk) and self._fails(remaining, optional):
                self._remaining = remaining
                self._optional = optional
                changed = True
                start += len(writes)
            else:
                start += size
        return changed

    def _fails(self, remaining: list[RecordedOp], optional: list[RecordedOp]) -> bool:
        outcome = search(remaining, optional, _MAX_STATES_PER_SEARCH, self._initial_states)
        # The search tries every optional write in every state that it explores. A state thus takes
        # longer if there are many such writes, and is counted as several states.
        self._explored_states += outcome.states * (1 + len(optional) // 50)
        self._searches += 1
        return outcome.verdict is KeyVerdict.NOT_LINEARIZABLE

    def _has_budget(self) -> bool:
        return self._explored_states < _MAX_TOTAL_STATES and self._searches < _MAX_SEARCHES


def describe(counterexample: Counterexample) -> Iterator[str]:
    """Yield the lines that describe a counterexample, with times relative to its start.

    Only the end of a long counterexample is shown, because the violation occurs there.
    """
    yield counterexample.message
    if counterexample.initial_states != (ABSENT,):
        states = " or ".join(_format_state(state) for state in counterexample.initial_states)
        yield f"  initial value of the key: {states}"
    visible = counterexample.operations[-_MAX_PRINTED_OPERATIONS:]
    if len(visible) < len(counterexample.operations):
        hidden = len(counterexample.operations) - len(visible)
        yield (
            f"  … {hidden:,} earlier operations on this key are not shown, but may be part of the "
            "violation"
        )
    start = min(op.call_time for op in visible)
    rows = [
        (_format_client(op), _format_interval(op, start), _format_operation(op)) for op in visible
    ]
    widths = [max(len(row[column]) for row in rows) for column in range(2)]
    for client, interval, description in rows:
        yield f"  {client:{widths[0]}}  {interval:{widths[1]}}  {description}"
    if counterexample.omitted_writes:
        writes = "write" if counterexample.omitted_writes == 1 else "writes"
        yield (
            f"(omitted {counterexample.omitted_writes:,} other {writes} to this key as irrelevant "
            "to the violation)"
        )


def _format_client(operation: RecordedOp) -> str:
    return f"client {operation.client}" + (f" at {operation.node}" if operation.node else "")


def _format_interval(operation: RecordedOp, start: int) -> str:
    end = "?" if operation.return_time is None else f"{operation.return_time - start:,}"
    return f"{operation.call_time - start:,} to {end}"


def _format_operation(operation: RecordedOp) -> str:
    message = _REQUEST_FORMATTERS[operation.op](operation)
    if operation.op == "delete" and operation.expected is not None:
        message += f" {_format_condition(operation.expected)}"
    if not operation.is_known:
        return f"{message}: outcome unknown"
    return message + _format_response(operation)


_REQUEST_FORMATTERS = {
    "get": lambda op: f"get {_format_bytes(op.key)}",
    "put": lambda op: f"put {_format_bytes(op.key)} = {_format_bytes(op.value)}",
    "append": lambda op: f"append to {_format_bytes(op.key)}: {_format_bytes(op.value)}",
    "delete": lambda op: f"delete {_format_bytes(op.key)}",
    # "cas" (compare-and-set) compares the value, and "cap" (compare-and-put) the revision.
    "cas": lambda op: (
        f"put {_format_bytes(op.key)} = {_format_bytes(op.value)} "
        f"if it is {_format_bytes(op.expected_value)}"
    ),
    "cap": lambda op: (
        f"put {_format_bytes(op.key)} = {_format_bytes(op.value)} {_format_condition(op.expected)}"
    ),
}


def _format_condition(expected: int | None) -> str:
    return f"if it is at revision {expected}" if expected else "if it is absent"


def _format_response(operation: RecordedOp) -> str:
    if operation.op == "get":
        message = f": {_format_bytes(operation.read_value)}"
    elif not operation.ok:
        message = ": condition failed"
    elif operation.found is not None:
        message = ": done" if operation.found else ": key not found"
    else:
        message = ": done"
    if operation.revision:
        message += f", revision {operation.revision}"
    elif operation.revision == 0 and not operation.ok:
        message += ", key not found"
    return message + (
        f" (store revision {operation.store_revision})"
        if operation.store_revision is not None
        else ""
    )


def _format_state(state: KeyState) -> str:
    suffix = f" at revision {state.revision}" if state.revision and state.value is not None else ""
    # Unless the state is `exact`, its revision is only a lower bound.
    return _format_bytes(state.value) + (suffix if state.exact else "")


def _format_bytes(value: bytes | None) -> str:
    """Abbreviate untrusted bytes, and escape them so that they cannot control a terminal."""
    if value is None:
        return "nothing"
    text = f"'{escape(value)}'"
    return text if len(text) <= 60 else f"{text[:40]}…{text[-16:]} ({len(value)} bytes)"
