"""Tests that the state machine's work per turn is bounded, however large its state.

A node's actors share a thread, so a long turn would delay Raft's heartbeats.
`benchmarks.scenarios.turns` measures the same turns in CPU time, which includes native code.
"""

from contextlib import ExitStack
from pathlib import Path

import pytest

from dkv_actors.core.limits import MAX_LEASES
from tests.support.actors.large_state import measure_lease_turns, measure_turns
from tests.support.work import count_lines

MAX_LINES_PER_TURN = 250_000
# A lease's keys expire in one step, and a snapshot's chunk is checked in one.
MAX_LINES_PER_STEP = 600_000
MAX_LINES_BY_PHASE = dict.fromkeys(
    ("lease expiry", "a snapshot that replaces a large state"), MAX_LINES_PER_STEP
)


@pytest.mark.parametrize(
    "key_count",
    [pytest.param(40_000, marks=pytest.mark.ci), pytest.param(200_000, marks=pytest.mark.nightly)],
)
def test_work_per_turn_is_bounded(key_count: int, tmp_path: Path) -> None:
    with ExitStack() as cleanup:
        lines = measure_turns(key_count, tmp_path, count_lines, cleanup)
    for phase, turns in lines.items():
        assert max(turns) < MAX_LINES_BY_PHASE.get(phase, MAX_LINES_PER_TURN), phase
    assert sum(lines["a count"]) < key_count / 10
    assert sum(lines["a count at the first revision"]) < 2 * key_count


@pytest.mark.parametrize(
    "lease_count",
    [
        pytest.param(5_000, marks=pytest.mark.ci),
        pytest.param(MAX_LEASES, marks=pytest.mark.nightly),
    ],
)
def test_work_per_turn_is_bounded_with_many_leases(lease_count: int, tmp_path: Path) -> None:
    with ExitStack() as cleanup:
        lines = measure_lease_turns(lease_count, tmp_path, count_lines, cleanup)
    # Installing a snapshot checks each lease for orphaned keys, with one line.
    assert max(lines.pop("receiving a snapshot of leases")) < lease_count + MAX_LINES_PER_STEP
    assert max(lines["mass expiry"]) < MAX_LINES_PER_TURN / 2
    for phase, turns in lines.items():
        assert max(turns) < MAX_LINES_PER_TURN, phase
