"""Random seeds as test parameters.

The seeds are fixed, unless an environment variable overrides them:

    DKV_SEED=71 pytest ...      Run only seed 71, for example to reproduce a failure.
    DKV_SEEDS=500 pytest ...    Run seeds 1 to 500, in tests that use `seeds`.
"""

import os
from typing import Any

import pytest


def seeds(count: int) -> list[Any]:
    """Return the seeds 1 to `count`, for `pytest.mark.parametrize`.

    `make test` runs seed 1, and `make test-system` runs the rest. `make test-long` sets DKV_SEEDS
    and runs the seeds above `count`.
    """
    if "DKV_SEED" in os.environ:
        return [int(os.environ["DKV_SEED"])]
    extra_seeds = range(2, int(os.environ.get("DKV_SEEDS", count)) + 1)
    slow = pytest.mark.slow
    # `make test-long` selects the tests with this marker.
    scalable = pytest.mark.scalable
    return [
        1,
        *(pytest.param(seed, marks=slow if seed <= count else scalable) for seed in extra_seeds),
    ]


def seed_ranges(quick: int, slow: int, long: int) -> list[Any]:
    """Return three consecutive ranges of seeds, for `pytest.mark.parametrize`.

    If DKV_SEED is set, the result is a single range that contains only that seed.

    Args:
        quick: The last seed that `make test` runs. The first is 1.
        slow: The last seed that `make test-system` runs.
        long: The last seed that `make test-long` runs.
    """
    if "DKV_SEED" in os.environ:
        seed = int(os.environ["DKV_SEED"])
        return [pytest.param(range(seed, seed + 1), id=str(seed))]
    return [
        pytest.param(range(first, last + 1), id=f"{first} to {last}", marks=marks)
        for first, last, marks in (
            (1, quick, ()),
            (quick + 1, slow, pytest.mark.slow),
            (slow + 1, long, pytest.mark.long),
        )
    ]
