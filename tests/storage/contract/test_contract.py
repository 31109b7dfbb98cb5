"""The simulator's in-memory stores behave like the real stores, including across crashes.

Simulation results only apply to real nodes if this holds. The same random steps run on
both implementations, and their visible state is compared after each step. A failure prints a
minimal sequence of steps and the seed that reproduces it:

    DKV_SEED=71 pytest tests/storage/contract

A pair runs each step on both implementations, and its `weights` are the relative frequencies of the
steps.
"""

import pytest

from dkv_actors.core.kv.version import Version
from dkv_actors.core.log_store import HardState
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from tests.storage.contract.log import LogPair
from tests.storage.contract.state import StatePair
from tests.storage.contract.steps import PairFactory, check_seed
from tests.support.seeds import seed_ranges
from tests.support.stores import MemoryLogStore, MemoryStateStore

STEPS_PER_SEED = 100


def find_first_mismatch(factory: PairFactory, weights: dict[str, int], seeds: range) -> str:
    return next(
        (
            report
            for seed in seeds
            if (report := check_seed(factory, seed, weights, STEPS_PER_SEED))
        ),
        "",
    )


@pytest.mark.parametrize("pair", [LogPair, StatePair], ids=["log and watermark", "state"])
@pytest.mark.parametrize("seeds", seed_ranges(quick=10, ci=100, nightly=4_000))
def test_in_memory_store_matches_real_store(pair: type[LogPair | StatePair], seeds: range) -> None:
    report = find_first_mismatch(pair, pair.weights, seeds)
    assert not report, report


# The following stores have deliberate bugs that the contract test must detect.
class _StaleVoteLogStore(MemoryLogStore):
    """Keeps the previous vote instead of saving the new vote."""

    def set_hard_state(self, hard_state: HardState) -> None:
        super().set_hard_state(
            hard_state._replace(
                voted_for=self.disk.hard_state.voted_for if self.disk.hard_state else 0
            )
        )


class _DurableTrimLogStore(MemoryLogStore):
    """Lets uncommitted changes survive a crash after a trim."""

    def trim(self, through: int) -> None:
        super().trim(through)
        # A simulated crash reverts the changes that are in this undo log.
        self.disk.undo.clear()


class _NoCommitLogStore(SqliteLogStore):
    """Does not commit."""

    def commit(self) -> int:
        return 0


class _DurableAddStateStore(MemoryStateStore):
    """Lets some uncommitted versions survive a crash."""

    def _add(self, version: Version) -> None:
        super()._add(version)
        if version.value == b"":
            self.disk.state_undo.clear()


class _EarlyCommitStateStore(SqliteStateStore):
    """Commits some versions as soon as they are added."""

    def add(self, version: Version) -> None:
        super().add(version)
        if version.value is None:
            self.commit(self.meta(), (), ())


class _NoBufferReadStateStore(SqliteStateStore):
    """Cannot read versions that are not written yet."""

    def version(self, version_id: int) -> Version:
        return self._select([version_id])[0]


class _NoDeleteStateStore(SqliteStateStore):
    """Leaves dropped versions in the file."""

    def drop(self, ids: list[int]) -> tuple[int, int]:
        result = super().drop(ids)
        self._new.deleted_ids.clear()
        return result


class _DurableDropStateStore(MemoryStateStore):
    """Lets uncommitted deletions survive a crash."""

    def drop(self, ids: list[int]) -> tuple[int, int]:
        result = super().drop(ids)
        self.disk.state_undo.clear()
        return result


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("factory", "weights"),
    [
        (lambda scratch: LogPair(scratch, memory=_StaleVoteLogStore), LogPair.weights),
        (lambda scratch: LogPair(scratch, memory=_DurableTrimLogStore), LogPair.weights),
        (lambda scratch: LogPair(scratch, real=_NoCommitLogStore), LogPair.weights),
        (lambda scratch: StatePair(scratch, memory=_DurableAddStateStore), StatePair.weights),
        (lambda scratch: StatePair(scratch, real=_EarlyCommitStateStore), StatePair.weights),
        (lambda scratch: StatePair(scratch, real=_NoBufferReadStateStore), StatePair.weights),
        (lambda scratch: StatePair(scratch, real=_NoDeleteStateStore), StatePair.weights),
        (lambda scratch: StatePair(scratch, memory=_DurableDropStateStore), StatePair.weights),
    ],
    ids=[
        "stale vote",
        "durable trim",
        "no commit",
        "durable add",
        "early commit",
        "no buffer read",
        "no delete",
        "durable drop",
    ],
)
def test_bug_in_either_store_is_detected_and_shrunk(
    factory: PairFactory, weights: dict[str, int]
) -> None:
    report = find_first_mismatch(factory, weights, range(1, 30))
    assert "DKV_SEED=" in report
    assert 1 <= report.count("Step(") <= 12, report
