"""Long work is a generator that yields after each step, and returns its result.

Work is measured in `State.work_us`. That is an estimate and no clock, so a simulation repeats
itself. Entries are applied between two steps: after each `yield` a reader must seek again by key,
and check that compaction has not passed it.
"""

from collections.abc import Generator
from typing import NamedTuple, TypeVar

from dkv.limits import MIB, MS
from dkv.messages.messages import CHUNK_BYTES

T = TypeVar("T")
Steps = Generator[None, None, T]

OPERATION_US = 10  # about the time of one operation, or to read or write one version
STEP_US = 1 * MS  # of one step. In memory it may pass as many keys
TURN_WORK_US = 10 * STEP_US  # of a turn of the state machine: for entries, reads and jobs each


class StepSizes(NamedTuple):
    """How much the state machine does in one step. Tests choose small sizes, so that little data
    needs many steps."""

    chunk_bytes: int = CHUNK_BYTES
    staged_bytes: int = 4 * MIB  # of a snapshot, received between two commits
    compaction_drops: int = 16  # places of the file that a step changes, in about a millisecond


STEP_SIZES = StepSizes()


def run_to_completion(steps: Steps[T]) -> T:
    """Do all steps at once, and return the result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        result: T = end.value
        return result
