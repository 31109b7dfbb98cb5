"""Runs the first seeds of the random simulation. `make sim` runs more, and shrinks failures."""

import pytest

from tests.support.simulator.randomized.runner import run_seed

_QUICK_SEEDS = range(1, 7)
_SLOW_SEEDS = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(7, 21)]


@pytest.mark.parametrize("seed", [*_QUICK_SEEDS, *_SLOW_SEEDS])
def test_invariants_hold_under_random_faults(seed: int) -> None:
    run_seed(seed)
