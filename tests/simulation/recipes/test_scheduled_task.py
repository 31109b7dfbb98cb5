"""A scheduled task keeps each of its promises."""

from collections.abc import Callable

import pytest

from tests.simulation.recipes import schedule_control_scenarios, schedule_scenarios
from tests.simulation.recipes.cancellation import cancel_clients
from tests.simulation.recipes.faults import kill_clients, kill_leaders, pause_clients
from tests.simulation.recipes.schedule_controls import ScheduleControlWorkload
from tests.support.seeds import seeds


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1, nightly=10))
@pytest.mark.parametrize(
    "scenario", [*schedule_scenarios.SCENARIOS, *schedule_control_scenarios.SCENARIOS]
)
def test_scenario(scenario: Callable[[int], None], seed: int) -> None:
    scenario(seed)


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1))
@pytest.mark.parametrize("fault", [kill_clients, kill_leaders, pause_clients, cancel_clients])
def test_pauses_and_requests_under_faults(fault: Callable[..., None], seed: int) -> None:
    fault(ScheduleControlWorkload, seed)
