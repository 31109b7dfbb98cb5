"""Searches for a seed that fails with a mutant, and passes without it."""

import re
from typing import NamedTuple

from dkv._errors import DkvError
from tests.simulation.mutants import Mutant, Simulation, StaleEditError, apply_mutant
from tests.support.simulator.randomized.focus import Focus
from tests.support.simulator.randomized.runner import SeedRun
from tests.support.simulator.scripting.generator import ScheduleGenerator
from tests.support.simulator.scripting.schedule import replay

MAX_SEEDS = 2_000
# Matched against text, because a node or a check may quote such an error instead of raising it.
_STALE_EDIT_ERRORS = re.compile(r"\b(Type|Name|Attribute|UnboundLocal|Import)Error\b")


class SurvivedError(Exception):
    """No seed has detected a mutant."""


class FalseAlarmError(Exception):
    """A seed fails even without the mutant, because of a bug in dkv or in the simulation."""


class Detection(NamedTuple):
    """A seed that detects a mutant, and the message of the resulting failure."""

    seed: int
    message: str


def detect(mutant: Mutant, first_seed: int, max_seeds: int = MAX_SEEDS) -> Detection:
    """Try consecutive seeds until one detects the mutant.

    Only a failed assertion or one of dkv's own errors counts. Any other exception shows that the
    mutant can crash, but not that a check would notice its bug.

    Raises:
        StaleEditError: The mutant no longer fits the code.
        SurvivedError: None of the seeds detects the mutant.
        FalseAlarmError: The detecting seed also fails without the mutant.
    """
    with apply_mutant(mutant):
        detection = _search(mutant.profile, range(first_seed, first_seed + max_seeds))
    try:
        simulate(mutant.profile, detection.seed)
    except Exception as error:
        message = f"seed {detection.seed} also fails without the mutant: {_describe(error)}"
        raise FalseAlarmError(message) from error
    return detection


def simulate(profile: Simulation, seed: int) -> None:
    """Run one seed of a simulation, which raises an exception if a check fails."""
    if callable(profile):
        profile(seed)
    elif isinstance(profile, Focus):
        SeedRun(profile.plan(seed)).run()
    else:
        replay(ScheduleGenerator(profile, seed).schedule())


def _search(profile: Simulation, seeds: range) -> Detection:
    last_crash = None
    for seed in seeds:
        try:
            simulate(profile, seed)
        except Exception as error:
            message = _describe(error)
            if _STALE_EDIT_ERRORS.search(message):
                raise StaleEditError(f"seed {seed}: {message}") from error
            if isinstance(error, AssertionError | DkvError):
                return Detection(seed, message)
            last_crash = error
    raise SurvivedError(f"no check fails with seeds {seeds[0]} to {seeds[-1]}") from last_crash


def _describe(error: BaseException) -> str:
    text = f"{type(error).__name__}: {error}"
    if error.__cause__ is not None:
        text += f"\ncaused by {_describe(error.__cause__)}"
    return text
