"""Runs the chaos test for each kind of fault: once briefly, or twice at length with DKV_LONG.

Tests marked `scalable` run at a larger size under `make test-long`, which sets `IS_LONG`.

Each run takes place in a sandbox of Linux namespaces, which not every machine permits.
"""

import os
import tempfile
from pathlib import Path

import pytest

from tests.support.processes.namespaces import sandbox_skip_reason
from tests.support.sizes import IS_LONG
from tests.system.chaos.faults import FAULT_KINDS
from tests.system.chaos.launcher import generate_seed, launch_run

RUNS = len(FAULT_KINDS) * (2 if IS_LONG else 1)
SECONDS = 30.0 if IS_LONG else 7.0
FIRST_SEED = int(os.environ.get("DKV_SEED", 0)) or generate_seed()


@pytest.fixture(scope="module", autouse=True)
def _require_sandbox() -> None:
    skip_reason = sandbox_skip_reason()
    if skip_reason:
        pytest.skip(skip_reason)


@pytest.mark.parametrize("number", range(RUNS))
@pytest.mark.scalable
def test_history_is_durable_and_linearizable_under_faults(number: int) -> None:
    """The output shows the seed and, after a failure, the directory with the evidence."""
    seed = FIRST_SEED + number
    directory = Path(tempfile.mkdtemp(prefix="dkv-chaos-"))
    assert launch_run(FAULT_KINDS[seed % len(FAULT_KINDS)], seed, SECONDS, directory) == 0
