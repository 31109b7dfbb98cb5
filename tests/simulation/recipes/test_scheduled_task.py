"""A scheduled task keeps each of its promises."""

from collections.abc import Callable

import pytest

from tests.simulation.recipes.schedule_scenarios import SCENARIOS
from tests.support.seeds import seeds


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1, nightly=10))
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_scenario(scenario: Callable[[int], None], seed: int) -> None:
    scenario(seed)
