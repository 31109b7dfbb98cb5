"""Random seeds as test parameters, divided among the suites.

To run only one seed, for example to reproduce a failure:

    DKV_SEED=71 pytest ...
"""

import os
from random import SystemRandom
from typing import Any

import pytest

_REQUESTED_SEED = int(os.environ.get("DKV_SEED") or 0)


def seeds(ci: int, nightly: int = 20) -> list[Any]:
    """Return fixed seeds, one per test case. `make test` runs seed 1.

    Args:
        ci: The last seed that `make ci` runs.
        nightly: The last seed that `make nightly` runs.
    """
    if _REQUESTED_SEED:
        return [_REQUESTED_SEED]
    return [
        1,
        *(pytest.param(seed, marks=pytest.mark.ci) for seed in range(2, ci + 1)),
        *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(ci + 1, nightly + 1)),
    ]


def seed_ranges(quick: int, ci: int, nightly: int) -> list[Any]:
    """Return one range of seeds per suite. The test must print the seed that fails.

    Args:
        quick: The last seed that `make test` runs. The first is 1.
        ci: The last seed that `make ci` runs.
        nightly: The number of fresh seeds that `make nightly` runs.
    """
    if _REQUESTED_SEED:
        return [pytest.param(fresh_seeds(1), id=str(_REQUESTED_SEED))]
    return [
        pytest.param(range(1, quick + 1), id=f"1 to {quick}"),
        pytest.param(range(quick + 1, ci + 1), id=f"{quick + 1} to {ci}", marks=pytest.mark.ci),
        # Parallel workers draw different seeds, but must agree on the id.
        pytest.param(fresh_seeds(nightly), id="fresh", marks=pytest.mark.nightly),
    ]


def fresh_seeds(count: int) -> range:
    """Return consecutive seeds that differ in every run, or only the one in DKV_SEED."""
    if _REQUESTED_SEED:
        return range(_REQUESTED_SEED, _REQUESTED_SEED + 1)
    first = SystemRandom().randrange(1, 10**9)
    return range(first, first + count)
