"""How many random cases a test runs under each target of `make`."""

import os
from typing import Any

import pytest

IS_LONG = bool(os.environ.get("DKV_LONG"))  # a test that reads this is marked `scalable`


def seed_ranges(quick: int, slow: int, long: int) -> list[Any]:
    """Return parameters for a test: three ranges of seeds, from 1 on, that end at these seeds.

    `make test` runs the first, `make test-system` the second, `make test-long` the third.
    If DKV_SEED names a seed, there is only one range, with that seed.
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
