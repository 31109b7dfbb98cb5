"""The seeds that a scenario runs: fixed ones, unless the environment names others.

DKV_SEED=71 pytest ...       only this one, which a failure has printed
DKV_SEEDS=500 pytest ...     the first 500
"""

import os
from typing import Any

import pytest


def seeds(count: int) -> list[Any]:
    """Return seeds as parameters of a test.

    `make test` runs the first, `make test-system` the others up to `count`, and `make test-long`
    those after them.
    """
    if "DKV_SEED" in os.environ:
        return [int(os.environ["DKV_SEED"])]
    others = range(2, int(os.environ.get("DKV_SEEDS", count)) + 1)
    slow = pytest.mark.slow
    grows = pytest.mark.scalable
    return [1, *(pytest.param(seed, marks=slow if seed <= count else grows) for seed in others)]
