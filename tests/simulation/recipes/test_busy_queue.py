"""Runs the scenarios of `busy_queue`."""

from collections.abc import Callable

import pytest

from tests.simulation.recipes import busy_queue
from tests.support.seeds import seeds


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(1, nightly=10))
@pytest.mark.parametrize("check", busy_queue.CHECKS)
def test_busy_queue(check: Callable[[int], None], seed: int) -> None:
    check(seed)
