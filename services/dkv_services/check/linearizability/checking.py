"""Checks a whole history: first each key by itself, then the revisions across keys.

Linearizability is local (Herlihy and Wing, 1990): a history is linearizable if the history of each
key is.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from dkv_services.check.linearizability.counterexample import Counterexample, describe, minimize
from dkv_services.check.linearizability.operation import RecordedOp
from dkv_services.check.linearizability.revisions import find_revision_violation
from dkv_services.check.linearizability.search import MAX_STATES, KeyVerdict, search


class Report(NamedTuple):
    """The result of checking a history.

    Attributes:
        verdict: The combined verdict for all keys.
        operations: The number of operations.
        keys: The number of distinct keys.
        unknown: The number of operations with an unknown outcome.
        states: The number of search states visited.
        counterexample: A counterexample, if there is one.
        undecided: The keys whose search reached the state limit.
    """

    verdict: KeyVerdict
    operations: int
    keys: int
    unknown: int
    states: int
    counterexample: Counterexample | None = None
    undecided: tuple[bytes, ...] = ()

    def lines(self) -> Iterator[str]:
        """Yield a readable description of the counterexample, if there is one."""
        if self.counterexample is not None:
            yield from describe(self.counterexample)


def check(
    operations: Sequence[RecordedOp], max_states: int = MAX_STATES, explain: bool = True
) -> Report:
    """Check whether a history is linearizable.

    Args:
        operations: The history, in any order.
        max_states: The number of search states per key after which the search gives up.
        explain: Whether to compute a minimal counterexample for the earliest violation.

    Returns:
        The report. A violation on one key takes precedence over an inconclusive search on another.
    """
    by_key: dict[bytes, list[RecordedOp]] = defaultdict(list)
    for operation in operations:
        by_key[operation.key].append(operation)
    outcomes = {key: search(history, (), max_states) for key, history in by_key.items()}
    failed = {
        key: outcome
        for key, outcome in outcomes.items()
        if outcome.verdict is KeyVerdict.NOT_LINEARIZABLE
    }
    undecided = tuple(
        key for key, outcome in outcomes.items() if outcome.verdict is KeyVerdict.GAVE_UP
    )
    counterexample = find_revision_violation(operations)
    if explain and counterexample is None and failed:
        # `blocked_at` is the time of the violation: no linearization gets past it.
        key = min(failed, key=lambda k: failed[k].blocked_at)
        counterexample = minimize(by_key[key], failed[key].blocked_at)
    verdict = KeyVerdict.LINEARIZABLE
    if undecided:
        verdict = KeyVerdict.GAVE_UP
    if failed or counterexample is not None:
        verdict = KeyVerdict.NOT_LINEARIZABLE
    unknown = sum(not op.is_known for op in operations)
    states = sum(outcome.states for outcome in outcomes.values())
    return Report(verdict, len(operations), len(by_key), unknown, states, counterexample, undecided)
