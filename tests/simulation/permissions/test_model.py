"""Checks the responses to random requests against the permission model."""

from collections import Counter

import pytest

from tests.simulation.permissions.workload import find_coverage_gaps, run_workload
from tests.support.seeds import seed_ranges


@pytest.mark.parametrize("seeds", seed_ranges(quick=1, ci=20, nightly=300))
def test_responses_match_permission_model(seeds: range) -> None:
    counts = Counter[str]()
    for seed in seeds:
        print(f"DKV_SEED={seed}")
        counts += run_workload(seed)
    assert counts["put ok"]
    assert len(seeds) < 10 or not find_coverage_gaps(counts)
