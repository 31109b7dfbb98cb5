"""Searches for a linearization of one key's operations.

This is the algorithm of Wing and Gong (1993), with Lowe's cache of configurations (2017). An
operation is a candidate for the next position if no other remaining operation returned before it
was called. A write is *unknown* if its response was lost.

Three optimizations prune the search without affecting the verdict:

- A read that is consistent with the current state is linearized immediately.
- An unknown write is linearized only together with a following operation that depends on it.
  Without such a dependent, the write can be assumed never to have happened.
- Identical unknown writes are linearized in the order of their calls.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from dkv_services.check.linearizability.model import ABSENT, KeyState, step
from dkv_services.check.linearizability.operation import RecordedOp

MAX_STATES = 2_000_000


class KeyVerdict(Enum):
    """Whether a history is linearizable. `GAVE_UP` means that the search hit its state limit."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "NOT linearizable"
    GAVE_UP = "inconclusive"


class SearchOutcome(NamedTuple):
    """The result of a search.

    Attributes:
        verdict: Whether a linearization exists.
        states: The number of configurations visited.
        blocked_at: On a violation, the earliest return time that no linearization gets past.
    """

    verdict: KeyVerdict
    states: int
    blocked_at: int = 0


class SearchNode(NamedTuple):
    """A node of the search tree: the set of linearized operations, and the resulting state.

    Attributes:
        prefix: The first `prefix` known operations, by call time, are all linearized.
        known_mask: Bit i is set if known operation `prefix + i` is linearized.
        unknown_mask: Bit j is set if unknown write j is linearized.
        state: The id of the key's state.
        needs_dependent: The last operation was an unknown write, so the next must depend on it.
    """

    prefix: int
    known_mask: int
    unknown_mask: int
    state: int
    needs_dependent: bool


def search(
    operations: Sequence[RecordedOp],
    optional: Sequence[RecordedOp] = (),
    max_states: int = MAX_STATES,
    initial_states: Sequence[KeyState] = (ABSENT,),
) -> SearchOutcome:
    """Search for a linearization.

    Args:
        operations: The history of one key.
        optional: Additional writes that may take effect at any time, even before their call, or
            never.
        max_states: The number of configurations after which to give up.
        initial_states: The states in which the key may start.

    Returns:
        The verdict and the size of the search.
    """
    return _Search(operations, optional, initial_states).run(max_states)


def find_final_states(
    operations: Sequence[RecordedOp], max_states: int = MAX_STATES
) -> list[KeyState] | None:
    """Return every state that a linearization can end in, or None if the search gave up.

    Unknown writes are not applied unless a response depends on them.
    """
    final_states: set[KeyState] = set()
    outcome = _Search(operations, (), (ABSENT,)).run(max_states, final_states)
    return None if outcome.verdict is KeyVerdict.GAVE_UP else sorted(final_states, key=repr)


class _Search:
    """A depth-first search in which operations and key states are represented by integers.

    `i` indexes `_ops`, which lists the known operations and then the unknown writes. `j` indexes
    only the unknown writes.
    """

    def __init__(
        self,
        operations: Sequence[RecordedOp],
        optional: Sequence[RecordedOp],
        initial_states: Sequence[KeyState],
    ) -> None:
        everything = (*operations, *optional)
        self._track_revisions = any(
            op.revision is not None or op.expected is not None for op in everything
        )
        known = sorted((op for op in operations if op.is_known), key=lambda op: op.call_time)
        unknown = sorted(
            (op for op in operations if _is_unknown_write(op)), key=lambda op: op.call_time
        )
        unknown = [op for op in optional if not op.is_read_only] + unknown
        self._known = known
        self._ops = known + unknown
        self._call_times = [op.call_time for op in known]
        self._return_times = [op.return_time or 0 for op in known]
        self._read_only = [op.is_read_only for op in known]
        # A blind write neither depends on nor reveals the previous value.
        self._is_blind_write = [op.is_blind_write for op in self._ops]
        self._required_values = [_required_value(op) for op in self._ops]
        optional_count = len(unknown) - sum(_is_unknown_write(op) for op in operations)
        self._unknown_call_times = [min(self._call_times, default=0)] * optional_count + [
            op.call_time for op in unknown[optional_count:]
        ]
        self._duplicates = _find_duplicates(unknown)
        self._states = list(initial_states)
        self._state_ids = {state: state_id for state_id, state in enumerate(initial_states)}
        # For each operation, this caches the results of `_step` by state id.
        self._transitions: list[dict[int, int]] = [{} for _ in self._ops]

    def run(self, max_states: int, final_states: set[KeyState] | None = None) -> SearchOutcome:
        """Find one linearization or, if `final_states` is given, collect the end states of all."""
        visited: set[int] = set()
        stack = [SearchNode(0, 0, 0, start, False) for start in range(len(self._states))]
        furthest_deadline = -1
        while stack:
            config, candidates, deadline = self._consume_reads(stack.pop())
            if config.prefix == len(self._known):
                if final_states is None:
                    return SearchOutcome(KeyVerdict.LINEARIZABLE, len(visited))
                final_states.add(self._states[config.state])
                continue
            key = self._cache_key(config)
            if key in visited:
                continue
            visited.add(key)
            if len(visited) > max_states:
                return SearchOutcome(KeyVerdict.GAVE_UP, len(visited))
            furthest_deadline = max(furthest_deadline, deadline)
            stack.extend(self._successors(config, candidates, deadline))
        return SearchOutcome(KeyVerdict.NOT_LINEARIZABLE, len(visited), furthest_deadline)

    def _cache_key(self, config: SearchNode) -> int:
        masks = (
            (config.known_mask << len(self._unknown_call_times)) | config.unknown_mask
        ) << 1 | config.needs_dependent
        return masks << 64 | config.prefix << 32 | config.state

    def _consume_reads(self, config: SearchNode) -> tuple[SearchNode, list[int], int]:
        """Linearize all candidate reads that are consistent with the current state.

        Returns:
            The new configuration, and the result of `_find_candidates` for it.
        """
        while True:
            candidates, deadline = self._find_candidates(config.prefix, config.known_mask)
            consumed_mask = 0
            for i in candidates:
                if self._read_only[i] and self._step(i, config.state) == config.state:
                    consumed_mask |= 1 << (i - config.prefix)
            if not consumed_mask:
                return config, candidates, deadline
            prefix, known_mask = _advance_prefix(config.prefix, config.known_mask | consumed_mask)
            config = config._replace(prefix=prefix, known_mask=known_mask, needs_dependent=False)

    def _find_candidates(self, prefix: int, known_mask: int) -> tuple[list[int], int]:
        """Return the known operations that may be linearized next, and the deadline.

        The deadline is the earliest return time of any remaining operation. The candidates are the
        operations that were called by then.
        """
        candidates: list[int] = []
        total = len(self._call_times)
        call_times = self._call_times
        return_times = self._return_times
        deadline = -1
        while True:
            bit = ~known_mask & (known_mask + 1)  # This isolates the lowest unset bit.
            i = prefix + bit.bit_length() - 1
            if i >= total or (candidates and call_times[i] > deadline):
                return candidates, deadline
            if not candidates or return_times[i] < deadline:
                deadline = return_times[i]
            candidates.append(i)
            known_mask |= bit

    def _successors(
        self, config: SearchNode, candidates: list[int], deadline: int
    ) -> Iterator[SearchNode]:
        """Yield the next configurations. The most promising comes last, so it is popped first."""
        yield from self._unknown_write_successors(config, candidates, deadline)
        candidates.sort(key=self._return_times.__getitem__, reverse=True)
        for i in candidates:
            if config.needs_dependent and self._is_blind_write[i]:
                continue
            state = self._step(i, config.state)
            if state >= 0:
                yield self._linearize(config, i, state)

    def _unknown_write_successors(
        self, config: SearchNode, candidates: list[int], deadline: int
    ) -> Iterator[SearchNode]:
        """Yield the configurations that linearize an unknown write and one of its dependents."""
        known_count = len(self._known)
        count = bisect_right(self._unknown_call_times, deadline)
        unknown_candidates = [
            j
            for j in range(count)
            if not config.unknown_mask >> j & 1
            and self._is_earliest_duplicate(j, config.unknown_mask)
        ]
        readers = self._group_by_required_value(
            [*candidates, *(known_count + j for j in unknown_candidates)]
        )
        for j in unknown_candidates:
            state = self._step(known_count + j, config.state)
            if (
                state < 0
                or state == config.state
                or (config.needs_dependent and self._is_blind_write[known_count + j])
            ):
                continue
            after_write = config._replace(
                unknown_mask=config.unknown_mask | 1 << j, state=state, needs_dependent=True
            )
            if config.needs_dependent:  # This write is itself the dependent of the previous one.
                yield after_write
                continue
            for i in (*readers.get(self._states[state].value, ()), *readers[_OTHER_REQUIREMENT]):
                after = self._step(i, state)
                if i != known_count + j and after >= 0 and after != self._step(i, config.state):
                    yield self._linearize(after_write, i, after)

    def _linearize(self, config: SearchNode, i: int, state: int) -> SearchNode:
        known_count = len(self._known)
        if i >= known_count:
            return config._replace(
                unknown_mask=config.unknown_mask | 1 << (i - known_count), state=state
            )
        prefix, known_mask = _advance_prefix(
            config.prefix, config.known_mask | 1 << (i - config.prefix)
        )
        return SearchNode(prefix, known_mask, config.unknown_mask, state, False)

    def _group_by_required_value(self, ids: list[int]) -> dict[object, list[int]]:
        groups: dict[object, list[int]] = {_OTHER_REQUIREMENT: []}
        for i in ids:
            if not self._is_blind_write[i]:
                groups.setdefault(self._required_values[i], []).append(i)
        return groups

    def _is_earliest_duplicate(self, j: int, unknown_mask: int) -> bool:
        earlier = self._duplicates[j]
        return earlier < 0 or bool(unknown_mask >> earlier & 1)

    def _step(self, i: int, state: int) -> int:
        """Return the id of the state after operation `i`, or -1 if the operation is impossible."""
        cache = self._transitions[i]
        next_state = cache.get(state)
        if next_state is None:
            after = step(self._ops[i], self._states[state], self._track_revisions)
            next_state = -1 if after is None else self._intern(after)
            cache[state] = next_state
        return next_state

    def _intern(self, state: KeyState) -> int:
        state_id = self._state_ids.setdefault(state, len(self._states))
        if state_id == len(self._states):
            self._states.append(state)
        return state_id


def _advance_prefix(prefix: int, known_mask: int) -> tuple[int, int]:
    """Move the mask's run of lowest set bits into the prefix, and return both."""
    ones = (~known_mask & (known_mask + 1)).bit_length() - 1
    return prefix + ones, known_mask >> ones


# Results of `_required_value` for operations that do not require one specific value.
# The first is for those that depend on the state in another way, such as on its revision.
_OTHER_REQUIREMENT = sentinel("_OTHER_REQUIREMENT")
_NO_REQUIREMENT = sentinel("_NO_REQUIREMENT")


def _required_value(operation: RecordedOp) -> object:
    """Return the value that the key must have for the operation to be possible."""
    if operation.is_blind_write:
        return _NO_REQUIREMENT
    if operation.op == "get":
        return operation.read_value
    if operation.op == "cas" and (operation.ok or not operation.is_known):
        return operation.expected_value
    return _OTHER_REQUIREMENT


def _is_unknown_write(operation: RecordedOp) -> bool:
    """Return whether the operation is a write with an unknown outcome."""
    return not operation.is_known and operation.op != "get"


def _find_duplicates(operations: list[RecordedOp]) -> list[int]:
    """Return for each operation the index of the previous identical request, or -1."""
    last_index: dict[RecordedOp, int] = {}
    duplicates = []
    for j, operation in enumerate(operations):
        normalized = operation._replace(
            call_time=0, return_time=None, client=0, node="", store_revision=None, ok=True
        )
        duplicates.append(last_index.get(normalized, -1))
        last_index[normalized] = j
    return duplicates
