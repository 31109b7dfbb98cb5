"""If state.db is corrupted while a node runs, reads return correct data or fail.

SQLite's page cache would hide the corruption, so it is cleared before each read. Missing rows must
be detected too, because they would silently truncate lists, usage totals and backups. A failure
prints its seed:

    DKV_SEED=71 pytest tests/storage/corruption
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import pytest

from dkv._errors import FatalError
from dkv._packing import pack
from dkv._protocol.ops import operation
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import run_to_completion
from dkv_actors.core.kv.version import id_at
from dkv_actors.core.limits import StateLimits
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from dkv_actors.state_machine.state_check import load_state
from tests.storage.corruption.baseline import Baseline, Files, create_baseline, write_files
from tests.storage.corruption.checker import READS, Node
from tests.storage.corruption.injection import CONTENT_CORRUPTIONS, Target
from tests.support.actors.replica import Replica
from tests.support.host.scratch import scratch_directory
from tests.support.seeds import seed_ranges

BASELINES = 3
STATE_FILES = ("state.db", "state.db-wal")


class RunningNode:
    """A node that has applied everything, and whose caches can be emptied."""

    def __init__(self, scratch: Path, baseline: Baseline, open_files: ExitStack) -> None:
        self.directory = scratch
        self.baseline = baseline
        write_files(scratch, baseline.files)
        self._node = Node(scratch, open_files)
        self._node.replay_and_check_reads(baseline)
        self._node.run_compaction(baseline)
        self._state = self._node.actors.state_machine._runner.state
        self._state.commit()
        self._state.store.poll_commit(wait=True)
        self.intact_files: Files = {name: (scratch / name).read_bytes() for name in STATE_FILES}

    def read_all(self) -> None:
        """Clear the caches, read everything and compare the results with the model."""
        self._node.state_store._read("PRAGMA shrink_memory")
        run_to_completion(self._state.cache.free())
        self._node.compare_versions(self.baseline)
        # The operation "space" totals the storage usage.
        self._node.check_reads(
            self.baseline, self._state.applied_index, reads=(*READS, pack((operation("space"),)))
        )

    def overwrite(self, files: Files) -> None:
        """Overwrite the files in place, so that the open database sees the change."""
        for name, content in files.items():
            with (self.directory / name).open("r+b") as file:
                file.write(content)
                file.truncate()


def generate_corruption(node: RunningNode, rng: Random) -> tuple[str, Files]:
    # A `Target` picks the file to corrupt. Each corruption modifies it and returns a description.
    target = Target(node.baseline._replace(files=node.intact_files), rng)
    description = f"{target.name}: {rng.choice(CONTENT_CORRUPTIONS)(target)}"
    return description, target.corrupted_files()


@pytest.fixture
def scratch() -> Iterator[Path]:
    with scratch_directory() as path:
        yield path


@pytest.mark.parametrize("baseline_seed", range(1, BASELINES + 1))
@pytest.mark.parametrize("seeds", seed_ranges(quick=20, ci=120, nightly=2_000))
def test_reads_from_corrupt_files_are_correct_or_fail(
    scratch: Path, baseline_seed: int, seeds: range
) -> None:
    outcomes: Counter[str] = Counter()
    (scratch / str(baseline_seed)).mkdir()
    with ExitStack() as open_files:
        node = RunningNode(
            scratch / str(baseline_seed),
            create_baseline(scratch, baseline_seed, "idle"),
            open_files,
        )
        node.read_all()
        for seed in seeds:
            description, files = generate_corruption(node, Random(f"running {seed}"))
            node.overwrite(files)
            try:
                node.read_all()
                outcomes["correct"] += 1
            except FatalError, SqliteStateStore.errors:
                # The state machine also treats SQLite errors as fatal.
                outcomes["refused"] += 1
            except Exception as error:
                raise AssertionError(f"DKV_SEED={seed}: {description}") from error
            finally:
                node.overwrite(node.intact_files)
        node.read_all()  # The restored files must be readable again.
    # Both outcomes must be common, or the corruptions are too mild or too severe.
    if len(seeds) >= 100:
        assert min(outcomes["correct"], outcomes["refused"]) > len(seeds) // 20, outcomes


def damage_row_and_purge(path: Path, statement: str, revision: int) -> State:
    """Write a key in revisions 2 and 3, damage one of those rows, and purge the first."""
    replica = Replica()
    store = SqliteStateStore(path, 1)
    replica.state = state = State(store, StateLimits())
    replica.put(b"k", b"old")
    replica.put(b"k", b"new")
    state.commit()
    store.poll_commit(wait=True)
    assert store._db.execute(f"{statement} WHERE id = ?", (id_at(revision, 0),)).rowcount == 1
    replica.execute("compact")
    assert replica.run_compaction() == 1
    state.commit()
    return state


def load_file(path: Path) -> None:
    with closing(SqliteStateStore(path, 1)) as store:
        run_to_completion(load_state(State(store, StateLimits())))


LOSE_ROW = "DELETE FROM versions"
GARBLE_ROW = "UPDATE versions SET body = zeroblob(length(body))"


@pytest.mark.parametrize("statement", [LOSE_ROW, GARBLE_ROW])
def test_damage_to_a_live_version_is_detected_after_a_purge(tmp_path: Path, statement: str) -> None:
    """Purging reads no versions, but reads, backups, snapshots and the next start all do."""
    with closing(damage_row_and_purge(tmp_path / "state.db", statement, 3).store) as store:
        store.poll_commit(wait=True)
        for read in lambda: store.version(id_at(3, 0)), lambda: store.scan(0):
            with pytest.raises(FatalError, match="is corrupt"):
                read()
    with pytest.raises(FatalError, match="is corrupt"):
        load_file(tmp_path / "state.db")


def test_purge_detects_that_its_garbage_is_missing(tmp_path: Path) -> None:
    with (
        closing(damage_row_and_purge(tmp_path / "state.db", LOSE_ROW, 2).store) as store,
        pytest.raises(store.errors, match="is missing"),
    ):
        store.poll_commit(wait=True)


def test_garbled_garbage_is_purged_without_harm(tmp_path: Path) -> None:
    with closing(damage_row_and_purge(tmp_path / "state.db", GARBLE_ROW, 2).store) as store:
        store.poll_commit(wait=True)
        assert [version.value for version in store.scan(0)] == [b"new"]
    load_file(tmp_path / "state.db")
