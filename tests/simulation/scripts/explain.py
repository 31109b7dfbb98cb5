"""Reduces a failing `Schedule` to a short script that reproduces the failure."""

from collections.abc import Sequence

from tests.simulation.scripts.shrink import kind_of, shrink
from tests.simulation.scripts.steps import Step, Story, as_script, replay


def complaint(story: Story) -> str | None:
    """Run a schedule, and return its failure message, or None if it passes."""
    try:
        replay(story)
    except Exception as error:
        return f"{type(error).__name__}: {error}".strip()
    return None


def explain(story: Story, tries_max: int = 500) -> str:
    """Return a minimal script with the same kind of failure, headed by the failure message."""
    original_failure = complaint(story)
    assert original_failure is not None, "the schedule does not fail"
    kind = kind_of(original_failure)

    def fails(steps: Sequence[Step]) -> bool:
        failure = complaint(story._replace(steps=tuple(steps)))
        return failure is not None and kind_of(failure) == kind

    minimal = story._replace(steps=shrink(story.steps, fails, tries_max))
    failure = (complaint(minimal) or "").splitlines()[0]
    summary = f"{len(minimal.steps)} of {len(story.steps)} steps are left."
    return as_script(minimal, f"A simulation fails; {summary}\n\n{failure[:300]}")
