"""Tests of the simulator itself: determinism, coverage requirements and the history check.

The oracle checks client applications against a reference model.
"""

import os
import subprocess
import sys

import pytest
from msgspec.structs import replace

from dkv_services.check.linearizability import RecordedOp
from tests.simulation.random.pool import Failure, run_one
from tests.support.simulator.randomized.history_check import ClientHistory, SerializableRead
from tests.support.simulator.randomized.plan import generate_plan
from tests.support.simulator.randomized.report import MUST_BE_CHECKED, MUST_OCCUR, Report, Totals
from tests.support.simulator.randomized.runner import run_seed
from tests.support.simulator.world import World
from tests.support.stores import SimDisk

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module")
def report() -> Report:
    return run_seed(3, traced=True)


def test_a_seed_has_enough_operations_and_faults(report: Report) -> None:
    assert report.seconds >= 30
    assert report.operations >= 300
    assert sum(report.faults.values()) >= 5
    assert all(report.checked[name] for name in ("transactions", "events", "renewals", "locks"))


def test_the_same_seed_gives_the_same_run(report: Report) -> None:
    assert run_seed(3) == report._replace(trace="")
    assert run_seed(1, traced=True).trace != report.trace


@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_the_trace_does_not_depend_on_hash_seeds(report: Report, hash_seed: str) -> None:
    """The order of sets depends on how an interpreter hashes strings, which no seed controls."""
    process = subprocess.run(
        [
            sys.executable,
            "-c",
            "from tests.support.simulator.randomized.runner import run_seed\n"
            "print(run_seed(3, traced=True).trace)",
        ],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        capture_output=True,
        check=True,
        text=True,
    )
    assert process.stdout.strip() == report.trace


def test_a_plan_can_run_with_fewer_steps(report: Report) -> None:
    steps = generate_plan(3).steps[:4]
    assert run_seed(3, steps, traced=True).trace != report.trace


def test_seeds_generate_varied_fault_mixes() -> None:
    plans = [generate_plan(seed) for seed in range(1, 301)]
    kinds = [frozenset(step.fault for step in plan.steps) for plan in plans]
    assert len(set(kinds)) > 200
    assert {plan.size for plan in plans} == {1, 2, 3, 5, 7}
    assert min(map(len, kinds)) < len(set().union(*kinds)) / 3


# -- coverage --------------------------------------------------------------------------------------
# `MUST_OCCUR` names events, such as elections, and `MUST_BE_CHECKED` names checks by the oracle.
# `Totals.missing` lists those that happened in too few seeds.
CHECKED = dict.fromkeys(MUST_BE_CHECKED, 1)


def _create_totals(report: Report, checked: dict[str, int] = CHECKED, **counts: int) -> Totals:
    totals = Totals()
    for _ in range(200):
        totals.add(report._replace(checked=checked, **{**dict.fromkeys(MUST_OCCUR, 0), **counts}))
    return totals


def test_a_run_reports_events_that_were_too_rare(report: Report) -> None:
    counts = {**dict.fromkeys(MUST_OCCUR, 1), "fatal_exits": 0}
    assert _create_totals(report, **counts).missing() == ["fatal_exits"]
    totals = _create_totals(report, **counts)
    totals.add(report._replace(fatal_exits=1))
    assert totals.missing() == ["fatal_exits"]  # One seed of 201 is below the required 1%.
    assert _create_totals(report, **dict.fromkeys(MUST_OCCUR, 1)).missing() == []


def test_low_oracle_coverage_is_reported(report: Report) -> None:
    totals = _create_totals(report, **dict.fromkeys(MUST_OCCUR, 1))
    for _ in range(50):
        totals.add(report._replace(checked=CHECKED | {"locks": 0}))
    assert totals.missing() == ["locks"]


def test_a_failing_seed_is_reported_as_a_failure() -> None:
    def fails(_seed: int) -> Report:
        raise AssertionError("two leaders")

    outcome = run_one(5, fails)
    assert isinstance(outcome, Failure)
    assert (outcome.seed, "two leaders" in outcome.message) == (5, True)


# -- the history check -----------------------------------------------------------------------------
def _create_disk() -> tuple[SimDisk, int]:
    """Return a disk with k = 1, then 2, then deleted, and the revision of the first put."""
    world = World(seed=1, names=("n1",))
    world.serve()
    revision = world.put("n1", b"k", b"1").revision
    world.put("n1", b"k", b"2")
    world.call("n1", "delete", key=b"k")
    world.put("n1", b"kept", b"3")
    return world.nodes["n1"].disk, revision


def test_consistent_history_is_accepted() -> None:
    disk, revision = _create_disk()
    history = ClientHistory(1)
    # The two numbers after the key are the call and return times. `revision` is the key's, and
    # `store_revision` is the whole store's at the time of the response.
    history.record(
        RecordedOp("put", b"k", 1, 2, value=b"1", revision=revision, store_revision=revision)
    )
    history.record(RecordedOp("put", b"k", 3, None, value=b"2"))
    history.record(
        RecordedOp(
            "delete", b"k", 5, 6, found=True, revision=revision + 2, store_revision=revision + 2
        )
    )
    history.record(
        RecordedOp("get", b"k", 9, 10, read_value=None, revision=0, store_revision=revision + 2)
    )
    history.serializable_reads.append(SerializableRead(b"k", b"2", revision + 1, revision + 1))
    history.check(disk)


@pytest.mark.parametrize(
    "anomaly", ["lost", "duplicated", "missing", "rejected", "partial", "read", "history"]
)
def test_anomaly_is_detected(anomaly: str) -> None:
    disk, revision = _create_disk()
    history = ClientHistory(1)
    match anomaly:
        case "lost":
            history.record(
                RecordedOp("put", b"k", 1, 2, value=b"x", revision=revision + 9, store_revision=9)
            )
        case "duplicated":
            version_id, version = max(disk.all_versions.items())
            disk.all_versions[version_id] = replace(version, value=b"1")
        # The key's latest version disappears.
        case "missing":
            del disk.versions[max(disk.versions)]
        case "rejected":
            history.rejected_values.add(b"2")
        case "partial":
            history.atomic_batches.append([b"2", b"never"])
        case "read":
            history.serializable_reads.append(SerializableRead(b"k", b"1", revision, revision + 1))
        # A read after the second put returns the first value.
        case "history":
            history.record(
                RecordedOp("put", b"k", 3, 4, value=b"2", revision=revision + 1, store_revision=9)
            )
            history.record(
                RecordedOp(
                    "get", b"k", 5, 6, read_value=b"1", revision=revision, store_revision=revision
                )
            )
    messages = {
        "lost": "acknowledged but lost",
        "duplicated": "was written twice",
        "missing": "missing from the disk",
        "rejected": "rejected but executed",
        "partial": "partially executed",
        "read": "but the store had",
        "history": "NOT_LINEARIZABLE",
    }
    with pytest.raises(AssertionError, match=messages[anomaly]):
        history.check(disk)
