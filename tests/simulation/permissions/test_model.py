"""Checks the responses to random requests against the permission model."""

from collections import Counter

import pytest

from tests.simulation.permissions.workload import find_coverage_gaps, run_workload
from tests.support.seeds import seed_ranges


# The numbers are the last random seeds of the quick, slow and long test suites.
@pytest.mark.parametrize("seeds", seed_ranges(3, 20, 300))
def test_responses_match_permission_model(seeds: range) -> None:
    counts = sum(map(run_workload, seeds), Counter[str]())
    assert counts["put ok"]
    assert len(seeds) < 10 or not find_coverage_gaps(counts)
