"""A node with a corrupt data directory recovers all acknowledged data or refuses to run.

The tests flip bits, zero, swap or revert pages, and truncate, delete or revert files. Any data loss
must be detected at startup or on the leader's first heartbeat. A failure prints its seed:

    DKV_SEED=71 pytest tests/storage/corruption
"""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from tests.storage.corruption.baseline import SHUTDOWN_MODES, Baseline, Files, create_baseline
from tests.storage.corruption.checker import (
    REFUSED,
    REFUSED_AFTER_HEARTBEAT,
    STARTED,
    UndetectedCorruptionError,
    check_startup,
)
from tests.storage.corruption.injection import corrupt_directory
from tests.support.host.scratch import scratch_directory
from tests.support.seeds import seed_ranges

BASELINES_PER_MODE = 8
EXPECTED_EXIT_CODES = {
    "STORAGE_FAULT",
    "WRONG_DIRECTORY",
    "UPGRADE_REQUIRED",  # A corrupt format version can look like that of a newer release.
    "DISK_UNWRITABLE",
    "MISCONFIGURED",
}

pytestmark = pytest.mark.ci  # Creating the baselines takes seconds.


@pytest.fixture(scope="module")
def scratch() -> Iterator[Path]:
    with scratch_directory() as path:
        yield path


@pytest.fixture(scope="module")
def baselines(scratch: Path) -> list[Baseline]:
    return [
        create_baseline(scratch, seed, shutdown_mode)
        for seed in range(1, BASELINES_PER_MODE + 1)
        for shutdown_mode in SHUTDOWN_MODES
    ]


def generate_case(baselines: list[Baseline], seed: int) -> tuple[Baseline, str, Files]:
    rng = Random(f"corruption {seed}")
    baseline = rng.choice(baselines)
    return baseline, *corrupt_directory(baseline, rng)


@pytest.mark.parametrize("seeds", seed_ranges(quick=400, ci=800, nightly=20_000))
def test_corrupt_directory_recovers_fully_or_is_refused(
    scratch: Path, baselines: list[Baseline], seeds: range
) -> None:
    outcomes: Counter[str] = Counter()
    for seed in seeds:
        baseline, corruption, files = generate_case(baselines, seed)
        try:
            outcome, message = check_startup(scratch, baseline, files)
        except Exception as error:
            raise AssertionError(f"DKV_SEED={seed}: {baseline.name}, {corruption}") from error
        assert outcome == STARTED or message.split(":")[0] in EXPECTED_EXIT_CODES, (
            seed,
            corruption,
            message,
        )
        outcomes[outcome] += 1
    print(f"\n{len(seeds)} corrupt directories: {dict(outcomes)}")
    # Every outcome must be common, or the corruptions are too mild or too severe.
    if len(seeds) > 1:
        assert min(outcomes[STARTED], outcomes[REFUSED]) > len(seeds) // 5
        assert outcomes[REFUSED_AFTER_HEARTBEAT] > len(seeds) // 100


def test_intact_directory_starts(scratch: Path, baselines: list[Baseline]) -> None:
    for baseline in baselines:
        assert check_startup(scratch, baseline, baseline.files) == (STARTED, "")


@pytest.mark.nightly
def test_checker_detects_wrong_values(scratch: Path, baselines: list[Baseline]) -> None:
    """Another node's directory is intact, but does not match this node's history."""
    shortest, *_, longest = sorted(
        baselines[:: len(SHUTDOWN_MODES)], key=lambda baseline: baseline.dispatched_index
    )
    with pytest.raises(UndetectedCorruptionError):
        check_startup(scratch, shortest, longest.files)


@pytest.mark.nightly
def test_checker_detects_unnoticed_data_loss(scratch: Path, baselines: list[Baseline]) -> None:
    """Revert all files and simulate a leader that fails to send the match index."""
    baseline = baselines[0]
    acknowledged_state = baseline.history.acknowledged_state
    assert acknowledged_state is not None
    assert check_startup(scratch, baseline, baseline.old_files)[0] == REFUSED_AFTER_HEARTBEAT
    baseline.history.acknowledged_state = acknowledged_state._replace(index=0)
    try:
        with pytest.raises(UndetectedCorruptionError, match="did not reveal"):
            check_startup(scratch, baseline, baseline.old_files)
    finally:
        baseline.history.acknowledged_state = acknowledged_state
