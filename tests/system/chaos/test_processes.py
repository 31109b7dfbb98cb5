"""Real nodes under each kind of fault: one short run per kind, or two long ones (DKV_LONG)."""

import os
import tempfile
from pathlib import Path

import pytest

from tests.support.processes.namespaces import sandbox_skip_reason
from tests.support.sizes import IS_LONG
from tests.system.chaos.enclosed import draw_seed, run_enclosed
from tests.system.chaos.faults import KINDS

RUNS = len(KINDS) * (2 if IS_LONG else 1)
SECONDS = 30.0 if IS_LONG else 7.0
FIRST = int(os.environ.get("DKV_SEED", 0)) or draw_seed()


@pytest.fixture(scope="module", autouse=True)
def _enclosure() -> None:
    missing = sandbox_skip_reason()
    if missing:
        pytest.skip(missing)


@pytest.mark.parametrize("number", range(RUNS))
@pytest.mark.scalable
def test_nothing_acknowledged_is_lost_or_out_of_order(number: int) -> None:
    """The output names the seed and, after a failure, the folder with all facts."""
    seed = FIRST + number
    directory = Path(tempfile.mkdtemp(prefix="dkv-chaos-"))
    assert run_enclosed(KINDS[seed % len(KINDS)], seed, SECONDS, directory) == 0
