"""Cooperative multitasking for long-running work in the state machine.

The state machine shares one thread with the node's other components, and must not block them. Long
work is therefore written as a generator that yields after each short *step* and finally returns its
result.

Log entries may be applied between two steps, and may add keys or compact the history. After every
`yield`, a range read must therefore find its position again by key, and check that the revision it
reads has not been compacted.

The length of a step is estimated from the work done. Measuring it with a clock would make
simulations nondeterministic.
"""

from collections.abc import Generator
from typing import NamedTuple

from dkv._limits import MIB, MS
from dkv_actors.core.messages.messages import CHUNK_BYTES

type Steps[T] = Generator[None, None, T]

# The estimated time to execute one operation, or to read or write one version.
OPERATION_US = 10
# The time budget of one step.
STEP_US = 1 * MS
# The number of keys that a step can process in memory, at about 1 µs each.
KEYS_PER_STEP = 1_000
# The time budget that entries, reads and background jobs each get per turn.
TURN_WORK_US = 10 * STEP_US


class WorkBudget:
    """Accounts for estimated CPU time, to decide when work must yield.

    Using estimates instead of a clock keeps simulations reproducible. The total differs between
    replicas, so the replicated state must never depend on it.

    Attributes:
        spent_us: The total of all charges.
    """

    def __init__(self) -> None:
        self.spent_us = 0

    def charge(self, cost_us: int) -> None:
        """Account for work that takes about `cost_us` microseconds."""
        self.spent_us += cost_us


class StepSizes(NamedTuple):
    """The amount of work per step. Tests use small sizes to get many steps from little data.

    Attributes:
        chunk_bytes: The size of one snapshot chunk.
        staged_bytes: How much of an incoming snapshot to receive between two commits to disk.
        compaction_drops: How many old key versions one compaction step deletes.
    """

    chunk_bytes: int = CHUNK_BYTES
    staged_bytes: int = 4 * MIB
    compaction_drops: int = 256


STEP_SIZES = StepSizes()


def run_to_completion[T](steps: Steps[T]) -> T:
    """Run all steps without pausing, and return the generator's result."""
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        result: T = stop.value
        return result
