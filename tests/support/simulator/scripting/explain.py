"""Reduces a failing `Schedule` to a short script that reproduces the failure.

A schedule is a list of timed client requests and faults for a simulated cluster.
"""

from collections.abc import Sequence

from tests.support.simulator.scripting.schedule import Schedule, Step, as_script, replay
from tests.support.simulator.scripting.shrink import normalize_failure, shrink


def run_schedule(schedule: Schedule) -> str | None:
    """Run a schedule, and return its failure message, or None if it passes."""
    try:
        replay(schedule)
    except Exception as error:
        return f"{type(error).__name__}: {error}".strip()
    return None


def explain(schedule: Schedule, max_attempts: int = 500) -> str:
    """Return a minimal script with the same kind of failure, headed by the failure message."""
    original_failure = run_schedule(schedule)
    assert original_failure is not None, "the schedule does not fail"
    kind = normalize_failure(original_failure)

    def fails(steps: Sequence[Step]) -> bool:
        failure = run_schedule(schedule._replace(steps=tuple(steps)))
        return failure is not None and normalize_failure(failure) == kind

    minimal = schedule._replace(steps=shrink(schedule.steps, fails, max_attempts))
    failure = (run_schedule(minimal) or "").splitlines()[0]
    summary = f"{len(minimal.steps)} of {len(schedule.steps)} steps are left."
    return as_script(minimal, f"A simulation fails; {summary}\n\n{failure[:300]}")
