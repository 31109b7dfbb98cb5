"""Runs one seed with or without a mutant, and reports which check fails.

A mutant is a deliberate bug, made of edits to the source, that a simulation must detect. Its
profile selects the workload and faults of that simulation. A `Focus` is a profile that runs client
applications instead of a generated script.
"""

import re
import traceback
from collections.abc import Callable
from typing import NamedTuple

from tests.simulation.mutants import Mutant, apply_mutant
from tests.support.simulator.randomized.focus import Focus
from tests.support.simulator.randomized.plan import generate_plan
from tests.support.simulator.randomized.runner import SeedRun
from tests.support.simulator.scripting.generator import ScheduleGenerator
from tests.support.simulator.scripting.schedule import replay

_STALE_EDIT_ERRORS = re.compile(r"\b(Type|Name|Attribute|UnboundLocal|Import)Error\b")


class Failure(NamedTuple):
    """How a simulation failed.

    Attributes:
        reason: The exception's type and the function that raised it, such as
            "AssertionError in SeedRun._report". Helpers that set pytest's `__tracebackhide__` are
            skipped, so that the reason names the check that called them.
        message: The types and texts of the exception and its causes.
    """

    reason: str
    message: str

    @property
    def is_stale_edit(self) -> bool:
        """Whether this looks like an error caused by an outdated edit, which proves nothing."""
        return _STALE_EDIT_ERRORS.search(self.message) is not None

    def matches(self, expected_reason: str | None) -> bool:
        """Return whether this detects a mutant. None accepts any reason but a stale edit."""
        return not self.is_stale_edit and expected_reason in (None, self.reason)


def run_mutant(mutant: Mutant, seed: int) -> Failure | None:
    """Return the failure that the mutant causes with this seed, or None if there is none."""
    with apply_mutant(mutant):
        return run_profile(mutant, seed)


def run_mutant_wide(mutant: Mutant, seed: int) -> Failure | None:
    """Like `run_mutant`, but use the general randomized simulation instead of the profile."""
    with apply_mutant(mutant):
        return _capture_failure(lambda: SeedRun(generate_plan(seed)).run())


def run_profile(mutant: Mutant, seed: int) -> Failure | None:
    """Run the mutant's profile without applying its edits, and return the failure, if any."""
    profile = mutant.profile
    if callable(profile):
        return _capture_failure(lambda: profile(seed))
    if isinstance(profile, Focus):
        return _capture_failure(lambda: SeedRun(profile.plan(seed)).run())
    return _capture_failure(lambda: replay(ScheduleGenerator(profile, seed).schedule()))


def _capture_failure(simulate: Callable[[], object]) -> Failure | None:
    try:
        simulate()
    except Exception as error:
        return Failure(f"{type(error).__name__} in {_raising_function(error)}", _describe(error))
    return None


def _raising_function(error: Exception) -> str:
    names = [
        frame.f_code.co_qualname
        for frame, _line in traceback.walk_tb(error.__traceback__)
        if frame.f_globals.get("__name__", "").startswith(("dkv", "tests."))
        and "__tracebackhide__" not in frame.f_code.co_varnames
    ]
    # Whether a comprehension has a frame of its own depends on the version of Python.
    return names[-1].partition(".<locals>")[0]


def _describe(error: BaseException) -> str:
    text = f"{type(error).__name__}: {error}"
    if error.__cause__ is not None:
        text += f"\ncaused by {_describe(error.__cause__)}"
    return text
