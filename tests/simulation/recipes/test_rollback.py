"""Clients notice that the cluster's data was rolled back, and mistake nothing else for it."""

from collections.abc import Callable

import pytest

from tests.simulation.recipes import rollback
from tests.support.seeds import seeds


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.parametrize(
    "scenario",
    [
        rollback.check_cache_reloads,
        rollback.check_cache_reloads_without_its_watch,
        rollback.check_lag_is_no_evidence,
        rollback.check_compaction_is_no_evidence,
        rollback.check_watches,
        rollback.check_waiters_continue,
        rollback.check_holder_learns_of_its_predecessor,
        rollback.check_lost_claim_is_fenced,
        rollback.check_tail_starts_over,
    ],
)
def test_scenario(scenario: Callable[[int], None], seed: int) -> None:
    scenario(seed)
