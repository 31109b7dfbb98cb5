"""Keeps the memory of the nightly simulations bounded."""

import gc
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def _free_clusters(request: pytest.FixtureRequest) -> Iterator[None]:
    """Free a long test's clusters. Full collections are so rare that gigabytes would pile up."""
    yield
    if request.node.get_closest_marker("nightly"):
        gc.collect()
