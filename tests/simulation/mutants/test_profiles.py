"""The simulations that detect mutants pass without them, with more than the detecting seed."""

import pytest

from tests.simulation.mutants import Simulation
from tests.simulation.mutants.catalogue import CATALOGUE
from tests.simulation.mutants.runner import simulate
from tests.simulation.recipes.matrix import FAULT_TESTS

# A profile has no name, so it borrows that of a mutant. test_recipes.py runs the fault tests.
PROFILE_NAMES = {
    mutant.profile: mutant.name for mutant in CATALOGUE if mutant.profile not in FAULT_TESTS
}


@pytest.mark.nightly
@pytest.mark.parametrize("profile", PROFILE_NAMES, ids=PROFILE_NAMES.get)
def test_profile_passes_without_a_mutant(profile: Simulation) -> None:
    for seed in range(1, 21):
        print("seed", seed)
        simulate(profile, seed)
