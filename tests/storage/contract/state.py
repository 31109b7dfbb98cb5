"""Contract test steps that compare state.db with its in-memory fake."""

import shutil
from collections.abc import Callable
from operator import methodcaller
from pathlib import Path
from random import Random
from typing import Any

from dkv._limits import MAX_SUB_REVISIONS
from dkv_actors.core.kv.store import Meta, RecordId
from dkv_actors.core.kv.version import Version, id_at
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from dkv_actors.runtime.storage.state_writer import STATE_CHECKPOINT_PAGES
from tests.storage.contract.steps import Step, assert_same, capture_result
from tests.support.stores import MemoryStateStore, SimDisk

DISK_ID = 7
KEYS = (b"", b"\0", b"a", b"a\0", b"a\0b", b"ab", b"b", b"long" * 60, b"\x7f", b"\x80", b"\xff\xff")
_VALUE_SIZES = (0, 0, 10, 10, 500, 500, 2_000, 6_000, 9_000)


def _read_all(read: Callable[[int], list[Any]]) -> list[Any]:
    """Read all versions, batch by batch."""
    versions: list[Any] = []
    while batch := read(versions[-1].id if versions else -1):
        versions += batch
    return versions


def _read_range(state_store: Any, after: int, through: int) -> list[Version]:
    versions: list[Version] = []
    while batch := state_store.scan(versions[-1].id if versions else after, through=through):
        versions += batch
    return versions


def _drop_all(state_store: Any, ids: list[int]) -> int:
    """Delete versions, which may take several calls, and return the sum of the deleted ids."""
    id_sum = 0
    while ids:
        count, deleted_sum = state_store.drop(ids)
        ids = ids[count:]
        id_sum += deleted_sum
    return id_sum


class StatePair:
    """A real and a fake state store, which run the same random steps and must agree.

    `weights` has the relative frequency of each step. Step NAME is implemented by `_NAME`.
    """

    weights = {
        "add": 40,
        "add_to_revision": 10,
        "commit": 14,
        "version": 12,
        "scan_range": 6,
        "drop": 8,
        "versions": 10,
        "await_commit": 8,
        "checkpoint": 3,
        "kill": 4,
        "close": 1,
        "diverge": 1,
    }

    def __init__(
        self,
        scratch: Path,
        memory: type[MemoryStateStore] = MemoryStateStore,
        real: type[SqliteStateStore] = SqliteStateStore,
    ) -> None:
        self._scratch = scratch
        self._restarts = 0
        self._store_classes = memory, real
        self._disk = SimDisk()
        self._directory = scratch / "0"
        self._directory.mkdir()
        self._open()

    def _open(self) -> None:
        memory, real = self._store_classes
        self.memory = memory(self._disk, DISK_ID)
        self.real = real(self._directory / "state.db", DISK_ID)
        self.compare("load", lambda state_store: _read_all(state_store.load))

    def release(self) -> None:
        # Close the files without a clean shutdown.
        self.real.close(orderly=False)

    def run_step(self, step: Step) -> None:
        self._rng = Random(step.seed)
        getattr(self, f"_{step.name}")(self._rng)
        self._compare_contents()

    def compare(self, label: str, call: Callable[[Any], Any]) -> Any:
        result = capture_result(lambda: call(self.memory))
        assert_same(label, result, capture_result(lambda: call(self.real)))
        return result

    def _compare_contents(self) -> None:
        self.compare("meta", lambda state_store: state_store.meta())
        # Do not wait for a running commit, so that later steps can overlap with it.
        if self.real.poll_commit():
            self.compare("sessions", lambda state_store: list(state_store.records()))
        self.compare("scan", lambda state_store: _read_all(state_store.scan))

    def _last_revision(self) -> tuple[int, int]:
        return divmod(max(self._disk.all_versions, default=0), MAX_SUB_REVISIONS)

    def _add(self, rng: Random) -> None:
        revision, _sub = self._last_revision()
        self._put(rng, revision + rng.choice((1, 1, 3)), 0)

    def _add_to_revision(self, rng: Random) -> None:
        """Add another version at the same revision."""
        revision, sub_revision = self._last_revision()
        if revision and sub_revision + 1 < MAX_SUB_REVISIONS:
            self._put(rng, revision, sub_revision + 1)

    def _put(self, rng: Random, revision: int, sub_revision: int) -> None:
        value = rng.choice((None, *(rng.randbytes(n) for n in _VALUE_SIZES)))
        author = rng.choice(("", "anna", "жа", "n" * 90))
        numbers = [rng.choice((0, 1, rng.randint(0, 2**60))) for _ in range(5)]
        create_revision, count, lease, cluster_time_ms, timestamp_ms = numbers
        key = rng.choice(KEYS)
        earlier_ids = [
            version_id for version_id, (v, _checksum) in self._disk.versions.items() if v.key == key
        ]
        previous = max(earlier_ids, default=0)
        version_id = id_at(revision, sub_revision)
        version = Version(
            version_id,
            key,
            value,
            create_revision,
            count,
            lease,
            author,
            cluster_time_ms,
            timestamp_ms,
            previous,
        )
        self.compare("add", lambda state_store: state_store.add(version))

    def _await_commit(self, _rng: Random) -> None:
        """Wait for the background commit, which would otherwise finish during a later step."""
        self.compare("await_commit", lambda state_store: state_store.poll_commit(wait=True))

    def _commit(self, rng: Random) -> None:
        ids = [RecordId(rng.randint(1, 2), rng.randint(1, 3)) for _ in range(rng.randint(0, 3))]
        changed = [(record_id, rng.randbytes(rng.choice((0, 9, 200)))) for record_id in ids]
        deleted = [
            RecordId(rng.randint(1, 2), rng.randint(1, 3)) for _ in range(rng.choice((0, 0, 1, 2)))
        ]
        meta = self._meta(rng)
        self.compare(
            "commit",
            lambda state_store: state_store.commit(meta, changed, deleted),
        )

    def _meta(self, rng: Random) -> Meta:
        # These stand in for the checksums of the store's contents.
        sums = [rng.getrandbits(64) for _ in range(2)]
        applied, term, revision = (rng.randint(0, 2**40) for _ in range(3))
        return Meta(DISK_ID, applied, term, rng.randbytes(8), revision, 0, *sums, rng.randint(0, 9))

    def _version(self, rng: Random) -> None:
        """Read a version and its neighbours, which may not exist."""
        version_id = rng.choice((0, 1, *self._disk.versions))
        for neighbour_id in (
            version_id,
            version_id + 1,
            version_id + MAX_SUB_REVISIONS,
            version_id - MAX_SUB_REVISIONS,
        ):
            self.compare(f"version {neighbour_id}", methodcaller("version", neighbour_id))

    def _scan_range(self, rng: Random) -> None:
        """Scan a random range, whose ends may fall among unwritten versions."""
        ids = (0, 2**62, *self._disk.versions)
        after, through = (rng.choice(ids) + rng.choice((-1, 0, 1)) for _ in range(2))
        self.compare(
            f"scan_range {after} {through}",
            lambda state_store: _read_range(state_store, after, through),
        )

    def _drop(self, rng: Random) -> None:
        """Delete a mix of existing and missing ids in ascending order."""
        existing_ids = sorted(self._disk.versions)
        fraction = rng.choice((0.1, 0.5, 1.0))
        ids = [version_id for version_id in existing_ids if rng.random() < fraction]
        ids = sorted(
            {*ids, *(version_id + rng.choice((0, 1, MAX_SUB_REVISIONS)) for version_id in ids)}
        )
        self.compare(f"drop {ids}", lambda state_store: _drop_all(state_store, ids))

    def _versions(self, rng: Random) -> None:
        """Read written and unwritten versions in random order, up to a size."""
        ids = rng.sample(sorted(self._disk.versions), len(self._disk.versions) // 2)
        size = rng.choice((1, 5_000, 10**9))
        self.compare(f"versions {ids} {size}", methodcaller("versions", ids, size))

    def _checkpoint(self, rng: Random) -> None:
        """Commit, and force the real store to run a checkpoint afterwards."""
        self.real._writer.dirty_pages += STATE_CHECKPOINT_PAGES
        self._commit(rng)

    def _kill(self, _rng: Random) -> None:
        """Reopen the files as a killed process would leave them, including the WAL."""
        self._await_commit(_rng)
        self._restarts += 1
        directory = self._scratch / str(self._restarts)
        shutil.copytree(self._directory, directory)
        self.release()
        shutil.rmtree(self._directory)
        self._directory = directory
        self._disk.lose_unsynced()
        self._open()

    def _close(self, _rng: Random) -> None:
        self.compare("close", lambda state_store: state_store.close())
        self._disk.lose_unsynced()
        self._open()

    def _diverge(self, rng: Random) -> None:
        """Flag the state as differing from other replicas. The flag must survive a crash."""
        meta = self._meta(rng)._replace(diverged=True)
        self.compare("diverge", lambda state_store: state_store.mark_diverged(meta))
        self._kill(rng)
