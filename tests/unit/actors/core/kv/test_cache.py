"""The cache on a real state.db: which reads reach the disk, and how much memory it takes."""

import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dkv._limits import KIB
from dkv._protocol.ops import operation
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.kv.cache import VersionCache
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import WorkBudget, run_to_completion
from dkv_actors.core.kv.version import Version
from dkv_actors.core.messages.entries import EntryKind, pack_bootstrapped
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from tests.support.actors.replica import (
    Replica,
    create_bootstrapped_replica,
)
from tests.support.protocol.requests import leased_put, txn

# The cache has room for about 300 of the keys.
CACHE_BYTES = 256 * KIB
KEYS = [b"%04d" % number for number in range(1_000)]


class RecordingStore(SqliteStateStore):
    def __init__(self, path: Path) -> None:
        super().__init__(path, disk_id=1)
        self.row_reads: list[int] = []

    def _select(self, ids: list[int]) -> list[Version]:
        self.row_reads += ids
        return super()._select(ids)


class DiskReplica(Replica):
    """A replica whose keys were written in random order."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.store = RecordingStore(path)
        self.state = State(self.store, self.limits, cache_bytes=CACHE_BYTES)
        self.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
        self.request(*[("put", key, key * 64) for key in Random(1).sample(KEYS, len(KEYS))])
        self.commit()

    def commit(self) -> None:
        self.state.commit()
        self.store.poll_commit(wait=True)

    def list_page(self, first: int, count: int = 100) -> list[int]:
        """List and verify `count` keys from `KEYS[first]`, and return the rows that were read."""
        self.store.row_reads = []
        items, *_ = self.read("list", start=KEYS[first], limit=count).result
        expected = [(key, key * 64) for key in KEYS[first : first + count]]
        assert [(key, value) for key, value, *_ in items] == expected
        return self.store.row_reads


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[DiskReplica]:
    replica = DiskReplica(tmp_path / "state.db")
    yield replica
    replica.store.close()


def test_page_reads_no_rows_beyond_its_size_limit(replica: DiskReplica) -> None:
    for key in KEYS[:6]:
        replica.request(("put", key, bytes(400 * KIB)))
    replica.commit()
    replica.store.row_reads = []
    items, *_ = replica.read("list").result
    assert len(items) == len(replica.store.row_reads) == 3


def test_page_reads_only_its_missing_rows(replica: DiskReplica) -> None:
    for key in KEYS[:150:3]:
        replica.value(key)
    assert len(replica.list_page(0, 150)) == 100


def test_gets_lists_and_transactions_share_cache(replica: DiskReplica) -> None:
    for key in KEYS[:50]:
        replica.value(key)
    replica.list_page(50, 50)
    assert not replica.list_page(0)
    assert replica.value(KEYS[70]) == KEYS[70] * 64
    _name, body = txn(("get", KEYS[1]), operation("list", limit=100, full=True))
    assert replica.read("read_txn", body=body).result
    assert not replica.store.row_reads


def test_new_working_set_displaces_formerly_hot_keys(replica: DiskReplica) -> None:
    for first in range(0, len(KEYS), 100):
        assert replica.list_page(first)
        assert not all(replica.list_page(first) for _ in range(7))


def test_repeated_scan_beyond_the_cache_still_has_hits(replica: DiskReplica) -> None:
    assert len(replica.list_page(0, len(KEYS))) == len(KEYS)
    assert len(replica.list_page(0, len(KEYS))) <= 0.9 * len(KEYS)


@pytest.mark.parametrize(
    "options", [{}, {"limit": 3}, {"full": True}, {"keys_only": True, "full": True}]
)
def test_page_is_the_same_whether_cold_or_hot(options: dict[str, Any]) -> None:
    """The values exceed the size limit of a page."""
    replica = create_bootstrapped_replica()
    replica.request(("lease_grant", 1, 60_000), leased_put(KEYS[0], 1))
    for key in KEYS[1:20]:
        replica.put(key, bytes(100 * KIB))
    cold_page = replica.read("list", **options)
    for stride in (3, 1):
        run_to_completion(replica.state.cache.free())
        for key in KEYS[:20:stride]:
            replica.value(key)
        assert replica.read("list", **options) == cold_page


@pytest.mark.ci
@pytest.mark.parametrize(("key_bytes", "value_bytes"), [(8, 2), (8, 256), (4_000, 0), (8, 9_000)])
def test_capacity_bounds_allocated_memory(tmp_path: Path, key_bytes: int, value_bytes: int) -> None:
    store = SqliteStateStore(tmp_path / "state.db", disk_id=1)
    ids = range(2**40, 2**40 + 1_000)
    for n in ids:
        store.add(Version(n, n.to_bytes(key_bytes), bytes(value_bytes), n, 1, 0, "anna", n, n, n))
    store.commit(store.meta(), (), ())
    store.poll_commit(wait=True)
    cache = VersionCache(store, WorkBudget(), CACHE_BYTES)
    tracemalloc.start()
    try:
        for version_id in ids:
            cache.get(version_id)
        allocated_bytes, _peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        store.close()
    # The sqlite3 module keeps some memory of its own.
    assert CACHE_BYTES / 2 < allocated_bytes < CACHE_BYTES + 20 * KIB
