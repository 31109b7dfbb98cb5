"""Runs seeds of the random simulation. `make sim` runs more, and shrinks failures."""

import pytest

from tests.support.seeds import fresh_seeds, seeds
from tests.support.simulator.randomized.report import Totals
from tests.support.simulator.randomized.runner import run_seed


@pytest.mark.parametrize("seed", seeds(3))
def test_invariants_hold_under_random_faults(seed: int) -> None:
    run_seed(seed)


@pytest.mark.nightly
@pytest.mark.parametrize(
    "batch",
    [range(21, 121), range(121, 221), fresh_seeds(80)],
    ids=["21 to 120", "121 to 220", "fresh"],
)
def test_many_seeds_pass_and_cover_rare_events(batch: range) -> None:
    totals = Totals()
    for seed in batch:
        print(f"make sim SEEDS=1 FROM={seed}")
        totals.add(run_seed(seed))
    assert not totals.missing(), "\n".join(totals.lines())
