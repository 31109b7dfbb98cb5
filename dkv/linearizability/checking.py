"""Checks a whole history: first each key by itself, then the revisions across keys.

Linearizability is local (Herlihy and Wing, 1990): a history is linearizable if the history of each
key is.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dkv.linearizability.operation import Operation
from dkv.linearizability.revisions import find_revision_violation
from dkv.linearizability.search import MAX_STATES, KeyVerdict, search
from dkv.linearizability.window import Window, describe, minimize


class Report(NamedTuple):
    """The verdict, and how much was checked."""

    verdict: KeyVerdict
    operations: int
    keys: int
    unknown: int
    states: int
    window: Window | None = None
    undecided: tuple[bytes, ...] = ()  # keys whose search reached `max_states`

    def lines(self) -> Iterator[str]:
        """Describe the window in words; no lines if there is none."""
        if self.window is not None:
            yield from describe(self.window)


def check(
    operations: Sequence[Operation], max_states: int = MAX_STATES, explain: bool = True
) -> Report:
    """Check a history. `max_states` bounds the search per key. Without `explain` no window is
    searched. A failure of any key outweighs a search that gave up. Of several failures the earliest
    is described."""
    by_key: dict[bytes, list[Operation]] = defaultdict(list)
    for operation in operations:
        by_key[operation.key].append(operation)
    outcomes = {key: search(found, (), max_states) for key, found in by_key.items()}
    failed = {k: o for k, o in outcomes.items() if o.verdict is KeyVerdict.NOT_LINEARIZABLE}
    undecided = tuple(k for k, o in outcomes.items() if o.verdict is KeyVerdict.GAVE_UP)
    window = find_revision_violation(operations)
    if explain and window is None and failed:
        key = min(failed, key=lambda k: failed[k].blocked_at)
        window = minimize(by_key[key], failed[key].blocked_at)
    verdict = KeyVerdict.LINEARIZABLE
    if undecided:
        verdict = KeyVerdict.GAVE_UP
    if failed or window is not None:
        verdict = KeyVerdict.NOT_LINEARIZABLE
    unknown = sum(not o.is_known for o in operations)
    states = sum(o.states for o in outcomes.values())
    return Report(verdict, len(operations), len(by_key), unknown, states, window, undecided)
