"""Scales the number of random test cases to the `make` target that runs them."""

import os
from typing import Any

import pytest

# True under `make test-long`. A test that reads this flag must be marked `scalable`.
IS_LONG = bool(os.environ.get("DKV_LONG"))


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
