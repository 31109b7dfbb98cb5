"""Searches an order of one key's operations that explains every answer.

This is the search of Wing and Gong (1993) with Lowe's cache of configurations (2017). An operation
may come next if no other pending one had ended before it began.

Three things keep the search short without changing a verdict:

- An answer that fits and changes nothing is taken at once. No other order is lost by that.
- A write with an unknown outcome need not have happened. It is taken only together with a later
  operation for which it makes a difference. Otherwise it might as well never have happened.
- Of two equal writes with unknown outcomes, the earlier one comes first.

A search that has met `states_max` configurations gives up. That is no verdict.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import NamedTuple

from dkv.linearizability.model import ABSENT, KeyState, step
from dkv.linearizability.operation import Operation

STATES_MAX = 2_000_000


class KeyVerdict(Enum):
    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "NOT linearizable"
    GAVE_UP = "not decided"


class SearchOutcome(NamedTuple):
    """`blocked_at`: the lowest `ret` at which no order was left, if it failed."""

    verdict: KeyVerdict
    states: int
    blocked_at: int = 0


class SearchState(NamedTuple):
    """What has been ordered so far. Of the operations with known outcomes these are the first
    `low`, and after them those whose bits are set in `window`. Of the others they are the bits of
    `maybe`. `fresh`: the last operation has an unknown outcome, so the next one must depend on
    it."""

    low: int
    window: int
    maybe: int
    state: int
    fresh: bool


def search(
    operations: Sequence[Operation],
    loose: Sequence[Operation] = (),
    states_max: int = STATES_MAX,
    starts: Sequence[KeyState] = (ABSENT,),
) -> SearchOutcome:
    """Search an order of one key's operations. `loose` ones may have happened at any time, even
    before their call, or never. The key begins in one of the states `starts`."""
    return _Search(operations, loose, starts).run(states_max)


def ends(operations: Sequence[Operation], states_max: int = STATES_MAX) -> list[KeyState] | None:
    """Return all states in which the key may be after these operations, or None if the search gave
    up. Unknown outcomes on which no answer depends are left out."""
    found: set[KeyState] = set()
    outcome = _Search(operations, (), (ABSENT,)).run(states_max, found)
    return None if outcome.verdict is KeyVerdict.GAVE_UP else sorted(found, key=repr)


class _Search:
    def __init__(
        self,
        operations: Sequence[Operation],
        loose: Sequence[Operation],
        starts: Sequence[KeyState],
    ) -> None:
        everything = (*operations, *loose)
        self._counts = any(o.revision is not None or o.expected is not None for o in everything)
        must = sorted((o for o in operations if o.is_known), key=lambda o: o.call)
        may = sorted((o for o in operations if _may_matter(o)), key=lambda o: o.call)
        may = [o for o in loose if not o.observes] + may
        self._must = must
        self._ops = must + may
        self._calls = [o.call for o in must]
        self._rets = [o.ret or 0 for o in must]
        self._observes = [o.observes for o in must]
        self._blind = [o.is_blind for o in self._ops]
        self._wants = [_wanted(o) for o in self._ops]
        free = len(may) - sum(_may_matter(o) for o in operations)
        self._may_calls = [min(self._calls, default=0)] * free + [o.call for o in may[free:]]
        self._twins = _twins(may)
        self._states = list(starts)
        self._ids = {state: number for number, state in enumerate(starts)}
        self._steps: list[dict[int, int]] = [{} for _ in self._ops]  # state → next state, or -1

    def run(self, states_max: int, found: set[KeyState] | None = None) -> SearchOutcome:
        """Search depth first, with a stack of configurations still to be tried. With `found`, go
        through all orders and add the last state of each."""
        seen: set[int] = set()
        stack = [SearchState(0, 0, 0, start, False) for start in range(len(self._states))]
        furthest = -1
        while stack:
            here, open_ids, ret = self._settle(stack.pop())
            if here.low == len(self._must):
                if found is None:
                    return SearchOutcome(KeyVerdict.LINEARIZABLE, len(seen))
                found.add(self._states[here.state])
                continue
            key = self._packed(here)
            if key in seen:
                continue
            seen.add(key)
            if len(seen) > states_max:
                return SearchOutcome(KeyVerdict.GAVE_UP, len(seen))
            furthest = max(furthest, ret)
            stack.extend(self._next(here, open_ids, ret))
        return SearchOutcome(KeyVerdict.NOT_LINEARIZABLE, len(seen), furthest)

    def _packed(self, here: SearchState) -> int:
        masks = ((here.window << len(self._may_calls)) | here.maybe) << 1 | here.fresh
        return masks << 64 | here.low << 32 | here.state

    # -- what may come next ----------------------------------------------------------------------
    def _settle(self, here: SearchState) -> tuple[SearchState, list[int], int]:
        """Take every answer that fits and changes nothing. Returns the configuration after them,
        the operations with known outcomes that may come next, and the `ret` before which the next
        begins."""
        while True:
            open_ids, ret = self._open(here.low, here.window)
            taken = 0
            for i in open_ids:
                if self._observes[i] and self._step(i, here.state) == here.state:
                    taken |= 1 << (i - here.low)
            if not taken:
                return here, open_ids, ret
            low, window = _slide(here.low, here.window | taken)
            here = here._replace(low=low, window=window, fresh=False)

    def _open(self, low: int, window: int) -> tuple[list[int], int]:
        """Return the pending operations that began before the first of them ended, and when that
        was."""
        found: list[int] = []
        total = len(self._calls)
        calls = self._calls
        rets = self._rets
        first = -1
        while True:
            bit = ~window & (window + 1)
            i = low + bit.bit_length() - 1
            if i >= total or (found and calls[i] > first):
                return found, first
            if not found or rets[i] < first:
                first = rets[i]
            found.append(i)
            window |= bit

    def _next(self, here: SearchState, open_ids: list[int], ret: int) -> Iterator[SearchState]:
        """Yield the next configurations, the most promising last, as the stack needs it."""
        yield from self._next_maybe(here, open_ids, ret)
        open_ids.sort(key=self._rets.__getitem__, reverse=True)
        for i in open_ids:
            if here.fresh and self._blind[i]:
                continue
            state = self._step(i, here.state)
            if state >= 0:
                yield self._taken(here, i, state)

    def _next_maybe(
        self, here: SearchState, open_ids: list[int], ret: int
    ) -> Iterator[SearchState]:
        """Yield each write with an unknown outcome together with a next operation that depends on
        it."""
        base = len(self._must)
        count = bisect_right(self._may_calls, ret)
        open_maybe = [
            j for j in range(count) if not here.maybe >> j & 1 and self._is_first(j, here.maybe)
        ]
        readers = self._readers([*open_ids, *(base + j for j in open_maybe)])
        for j in open_maybe:
            state = self._step(base + j, here.state)
            if state < 0 or state == here.state or (here.fresh and self._blind[base + j]):
                continue
            there = here._replace(maybe=here.maybe | 1 << j, state=state, fresh=True)
            if here.fresh:  # this write is itself the one that depends on the last
                yield there
                continue
            for i in (*readers.get(self._states[state].value, ()), *readers[_SOMETHING]):
                after = self._step(i, state)
                if i != base + j and after >= 0 and after != self._step(i, here.state):
                    yield self._taken(there, i, after)

    def _taken(self, here: SearchState, i: int, state: int) -> SearchState:
        base = len(self._must)
        if i >= base:
            return here._replace(maybe=here.maybe | 1 << (i - base), state=state)
        low, window = _slide(here.low, here.window | 1 << (i - here.low))
        return SearchState(low, window, here.maybe, state, False)

    def _readers(self, ids: list[int]) -> dict[object, list[int]]:
        found: dict[object, list[int]] = {_SOMETHING: []}
        for i in ids:
            if not self._blind[i]:
                found.setdefault(self._wants[i], []).append(i)
        return found

    def _is_first(self, j: int, maybe: int) -> bool:
        earlier = self._twins[j]
        return earlier < 0 or bool(maybe >> earlier & 1)

    def _step(self, i: int, state: int) -> int:
        known = self._steps[i]
        found = known.get(state)
        if found is None:
            after = step(self._ops[i], self._states[state], self._counts)
            found = -1 if after is None else self._number(after)
            known[state] = found
        return found

    def _number(self, state: KeyState) -> int:
        number = self._ids.setdefault(state, len(self._states))
        if number == len(self._states):
            self._states.append(state)
        return number


def _slide(low: int, window: int) -> tuple[int, int]:
    """Move `low` past the operations that are ordered without a gap."""
    ones = (~window & (window + 1)).bit_length() - 1
    return low + ones, window >> ones


# What an operation requires of the key: a value, something that only `step` can tell, or nothing.
_SOMETHING = object()
_NOTHING = object()


def _wanted(operation: Operation) -> object:
    if operation.is_blind:
        return _NOTHING
    if operation.op == "get":
        return operation.out
    if operation.op == "cas" and (operation.ok or not operation.is_known):
        return operation.source
    return _SOMETHING


def _may_matter(operation: Operation) -> bool:
    """Whether it has an unknown outcome and could have changed something."""
    return not operation.is_known and operation.op != "get"


def _twins(operations: list[Operation]) -> list[int]:
    """Return for each the last earlier one that is equal but for its times, or -1."""
    last: dict[Operation, int] = {}
    found = []
    for j, operation in enumerate(operations):
        same = operation._replace(call=0, ret=None, client=0, node="", store=None, ok=True)
        found.append(last.get(same, -1))
        last[same] = j
    return found
