"""The real stores and those of the simulated world behave alike, even if they crash.

What the simulator proves about the actors holds for a real node only if the stores in memory behave
like SQLite and the watermark file. More than 100,000 random steps run on both, and everything
visible is compared after each. A failure prints its seed and the fewest steps that still differ:

    DKV_SEED=71 pytest tests/storage/contract
"""

from functools import partial
from multiprocessing import Pool

import pytest

from dkv.kv.version import Version
from dkv_actors.storage.interfaces import HardState
from dkv_actors.storage.log_db import SqliteLogStore
from dkv_actors.storage.state_db import SqliteStateStore
from tests.simulation.random.pool import cores
from tests.storage.contract.log import LogPair
from tests.storage.contract.state import StatePair
from tests.storage.contract.steps import Make, differs
from tests.support.sizes import seed_ranges
from tests.support.stores import MemoryLogStore, MemoryStateStore

LENGTH = 100
SEEDS = 520  # per pair, in `make test` and `make test-system` together


def play(pair: type[LogPair | StatePair], seed: int) -> str:
    return differs(pair, seed, pair.weights, LENGTH)


def first_difference(make: Make, weights: dict[str, int], found: range) -> str:
    return next((words for seed in found if (words := differs(make, seed, weights, LENGTH))), "")


def test_the_number_of_steps_is_large_enough() -> None:
    assert 2 * SEEDS * LENGTH >= 100_000


@pytest.mark.parametrize("pair", [LogPair, StatePair], ids=["log and watermark", "state"])
@pytest.mark.parametrize("seeds", seed_ranges(quick=48, slow=SEEDS, long=4_000))
def test_a_store_in_memory_behaves_as_the_real_one(
    pair: type[LogPair | StatePair], seeds: range
) -> None:
    with Pool(cores()) as pool:
        for words in pool.imap_unordered(partial(play, pair), seeds, chunksize=8):
            assert words == ""


# -- stores that differ on purpose -----------------------------------------------------------------
class _LaterJournal(MemoryLogStore):
    """Saves a vote only with the next write."""

    def set_hard_state(self, hard_state: HardState) -> None:
        super().set_hard_state(
            hard_state._replace(
                voted_for=self.disk.hard_state.voted_for if self.disk.hard_state else 0
            )
        )


class _LooseJournal(MemoryLogStore):
    """Keeps uncommitted changes at a crash."""

    def trim(self, through: int) -> None:
        super().trim(through)
        self.disk.undo.clear()


class _EarlyJournal(SqliteLogStore):
    """Does not commit."""

    def commit(self) -> None:
        pass


class _LooseTable(MemoryStateStore):
    def _add(self, version: Version) -> None:
        super()._add(version)
        if version.value == b"":
            self.disk.state_undo.clear()


class _HastyTable(SqliteStateStore):
    """Commits some versions that were only added."""

    def add(self, version: Version) -> None:
        super().add(version)
        if version.value is None:
            self.commit(self.meta(), (), ())


class _BlindTable(SqliteStateStore):
    """Cannot read versions that are not written yet."""

    def version(self, row: int) -> Version:
        return self._find(row)


class _HoardingTable(SqliteStateStore):
    """Does not update a chunk of which some versions are left."""

    def drop(self, rows: list[int]) -> tuple[int, int]:
        found = super().drop(rows)
        for first in [first for first, left in self._new.chunks.items() if left]:
            del self._new.chunks[first]
        return found


class _LastingTable(MemoryStateStore):
    """Keeps uncommitted deletions at a crash."""

    def drop(self, rows: list[int]) -> tuple[int, int]:
        found = super().drop(rows)
        self.disk.state_undo.clear()
        return found


@pytest.mark.parametrize(
    ("make", "weights"),
    [
        (lambda place: LogPair(place, memory=_LaterJournal), LogPair.weights),
        (lambda place: LogPair(place, memory=_LooseJournal), LogPair.weights),
        (lambda place: LogPair(place, real=_EarlyJournal), LogPair.weights),
        (lambda place: StatePair(place, memory=_LooseTable), StatePair.weights),
        (lambda place: StatePair(place, real=_HastyTable), StatePair.weights),
        (lambda place: StatePair(place, real=_BlindTable), StatePair.weights),
        (lambda place: StatePair(place, real=_HoardingTable), StatePair.weights),
        (lambda place: StatePair(place, memory=_LastingTable), StatePair.weights),
    ],
    ids=[
        "later vote",
        "loose cut",
        "no commit",
        "loose add",
        "hasty commit",
        "blind",
        "hoarding",
        "lasting",
    ],
)
def test_a_difference_on_either_side_is_found_and_shrunk(
    make: Make, weights: dict[str, int]
) -> None:
    words = first_difference(make, weights, range(1, 30))
    assert "DKV_SEED=" in words
    assert 1 <= words.count("Step(") <= 12, words
