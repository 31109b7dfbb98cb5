"""Runs a short chaos test that mixes faults, and nightly a longer one for each kind of fault.

Each run takes place in a sandbox of Linux namespaces, which not every machine permits.
"""

import tempfile
from pathlib import Path

import pytest

from tests.support.processes.namespaces import sandbox_skip_reason
from tests.system.chaos.faults import FAULT_KINDS
from tests.system.chaos.launcher import generate_seed, launch_run

# The launcher has its own timeout, after which it keeps the evidence.
pytestmark = [pytest.mark.alone, pytest.mark.timeout(0)]


@pytest.fixture(scope="module", autouse=True)
def _require_sandbox() -> None:
    skip_reason = sandbox_skip_reason()
    if skip_reason:
        pytest.skip(skip_reason)


def _run(kind: str, seed: int, seconds: float) -> None:
    """The output shows the seed and, after a failure, the directory with the evidence."""
    directory = Path(tempfile.mkdtemp(prefix="dkv-chaos-"))
    assert launch_run(kind, seed, seconds, directory) == 0, (
        f"to repeat this, run `make chaos RUNS=1 KIND={kind} SEED={seed} SECONDS={seconds}`"
    )


def test_history_is_durable_and_linearizable_under_mixed_faults() -> None:
    # With this seed, every fault hits the leader, and the pause and the partition depose it.
    _run("mix", seed=67, seconds=14)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", FAULT_KINDS)
def test_history_is_durable_and_linearizable_under_repeated_faults(kind: str) -> None:
    _run(kind, generate_seed(), seconds=45)
