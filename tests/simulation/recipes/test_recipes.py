"""Each recipe keeps its guarantees under each fault."""

from collections.abc import Callable

import pytest

from tests.simulation.recipes.cancellation import cancel_clients, cancel_clients_twice
from tests.simulation.recipes.faults import kill_clients, kill_leaders, pause_clients
from tests.simulation.recipes.matrix import WORKLOADS
from tests.simulation.recipes.workload import Workload
from tests.support.seeds import seeds

pytestmark = pytest.mark.parametrize("workload", WORKLOADS)


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1))
@pytest.mark.parametrize("fault", [kill_clients, kill_leaders, pause_clients])
def test_random_faults(
    workload: type[Workload], fault: Callable[[type[Workload], int], None], seed: int
) -> None:
    fault(workload, seed)


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1))
def test_cancellation_at_every_point(workload: type[Workload], seed: int) -> None:
    cancel_clients(workload, seed)


@pytest.mark.nightly
def test_cancellation_at_every_pair_of_points(workload: type[Workload]) -> None:
    cancel_clients_twice(workload, seed=1)
