"""Runs one seed with a mutant, and says whether the simulator has found it."""

from tests.simulation.mutants import Mutant, with_bug
from tests.simulation.mutants.focus import Focus
from tests.simulation.mutants.storm import Storm
from tests.simulation.random import draw
from tests.simulation.scripts.explain import complaint
from tests.simulation.scripts.seeds import complaint_of


def hunt(mutant: Mutant, seed: int) -> str | None:
    """Return the failure that the mutant causes with this seed, or None if there is none."""
    with with_bug(mutant):
        return objection(mutant, seed)


def hunt_wide(mutant: Mutant, seed: int) -> str | None:
    """The same with a seed of the random simulation, which prefers no kind of fault."""
    with with_bug(mutant):
        return complaint_of(draw(seed))


def objection(mutant: Mutant, seed: int) -> str | None:
    """Return the failure of this seed and profile with the code as it is now, or None."""
    if callable(mutant.profile):
        try:
            mutant.profile(seed)
        except Exception as error:
            return f"{type(error).__name__}: {error}"
        return None
    if isinstance(mutant.profile, Focus):
        return complaint_of(mutant.profile.plan(seed))
    return complaint(Storm(mutant.profile, seed).story())
