"""The read cache on a real state.db: which reads reach the disk, and how much memory it takes."""

import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dkv.kv.key_index import pack_latest
from dkv.kv.packed_item import pack_item
from dkv.kv.read_cache import MAX_ENTRY_BYTES, ReadCache
from dkv.kv.state import State
from dkv.kv.version import Version
from dkv.limits import KIB, READ_CACHE_BYTES
from dkv.messages.entries import EntryKind, pack_bootstrapped
from dkv.protocol.ops import operation
from dkv.release import CURRENT_RELEASE
from dkv_actors.storage.state_db import SqliteStateStore
from tests.support.replica import (
    Replica,
    SteppedRead,
    create_bootstrapped_replica,
    unpack_op_responses,
)
from tests.support.requests import leased_put, txn

# The cache has room for about 280 of the keys.
CACHE_BYTES = 256 * KIB
KEYS = [b"%04d" % number for number in range(1_000)]


class RecordingStore(SqliteStateStore):
    def __init__(self, path: Path) -> None:
        super().__init__(path, disk_id=1)
        self.chunk_reads: list[int] = []

    def _verify(self, chunk: int, body: object) -> bytes:
        self.chunk_reads.append(chunk)
        return super()._verify(chunk, body)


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
        """List and verify `count` keys from `KEYS[first]`, and return the chunks that were read."""
        self.store.chunk_reads = []
        items, *_ = self.read("list", start=KEYS[first], limit=count).result
        expected = [(key, key * 64) for key in KEYS[first : first + count]]
        assert [(key, value) for key, value, *_ in items] == expected
        return self.store.chunk_reads


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[DiskReplica]:
    replica = DiskReplica(tmp_path / "state.db")
    yield replica
    replica.store.close()


def test_page_reads_each_chunk_at_most_once(replica: DiskReplica) -> None:
    for first in range(0, len(KEYS), 200):
        chunks = replica.list_page(first, 200)
        assert 0 < len(chunks) == len(set(chunks))


def test_gets_lists_and_transactions_share_cache(replica: DiskReplica) -> None:
    for key in KEYS[:50]:
        replica.value(key)
    replica.list_page(50, 50)
    assert not replica.list_page(0)
    assert replica.value(KEYS[70]) == KEYS[70] * 64
    _name, body = txn(("get", KEYS[1]), operation("list", limit=100, full=True))
    assert replica.read("read_txn", body=body).result
    assert not replica.store.chunk_reads


def test_scans_do_not_evict_hot_keys_even_if_they_were_rewritten(replica: DiskReplica) -> None:
    replica.list_page(0)
    replica.list_page(0)
    replica.put(KEYS[0], KEYS[0] * 64)
    replica.commit()
    assert replica.list_page(0)
    for first in [*range(100, len(KEYS), 100)] * 2:
        assert replica.list_page(first)
    assert not replica.list_page(0)


def test_simultaneous_scans_do_not_evict_hot_keys(replica: DiskReplica) -> None:
    """The second scan finds the values that the first one has cached."""
    replica.request(*[("put", b"large%02d" % number, bytes(20 * KIB)) for number in range(30)])
    replica.commit()
    replica.list_page(0)
    replica.list_page(0)
    token = b""
    for _ in range(30):
        page = replica.read("list", start=b"large", limit=1, token=token).result
        assert replica.read("list", start=b"large", limit=1, token=token).result == page
        _items, _count, token = page
    assert not replica.list_page(0)


def test_new_working_set_displaces_formerly_hot_keys(replica: DiskReplica) -> None:
    for first in range(0, len(KEYS), 100):
        assert replica.list_page(first)
        assert not replica.list_page(first)


@pytest.mark.parametrize("full", [False, True])
def test_paging_through_large_range_bypasses_cache(replica: DiskReplica, full: bool) -> None:
    """The first page is cached but not protected, and the later pages do not evict it."""
    token = b""
    for first in range(0, len(KEYS), 10):
        items, _count, token = replica.read("list", limit=10, token=token, full=full).result
        expected = [(key, key * 64) for key in KEYS[first : first + 10]]
        assert [(key, value) for key, value, *_ in items] == expected
        assert {len(item) for item in items} == {8 if full else 5}
    assert not replica.list_page(0, 10)


def test_paging_by_revision_keeps_hot_keys_and_end_of_range(replica: DiskReplica) -> None:
    """If all pages were cached, each would be evicted just before the next scan needs it."""
    replica.list_page(900, 100)
    replica.list_page(900, 100)
    for _ in range(3):
        cached_pages = 0
        for first in range(0, 320, 10):
            replica.store.chunk_reads = []
            revision = replica.state.revision if first else 0
            replica.read("list", start=KEYS[first], end=KEYS[320], limit=10, revision=revision)
            cached_pages += not replica.store.chunk_reads
    assert cached_pages >= 12
    assert not replica.list_page(900, 100)


def test_reading_ahead_of_tiny_values_takes_short_steps(replica: DiskReplica) -> None:
    """The chunks of the first few keys hold the whole page."""
    keys = [b"tiny%04d" % number for number in range(3_000)]
    replica.request(*[("put", key, b"") for key in Random(2).sample(keys, len(keys))])
    replica.commit()
    replica.state.read_cache = ReadCache(READ_CACHE_BYTES)
    read = SteppedRead(replica.state, (operation("list", start=b"tiny", limit=len(keys)),))
    assert read.step() is None
    assert 0 < len(replica.store.chunk_reads) < 5
    while (response := read.step()) is None:
        pass
    items, *_ = unpack_op_responses(response)[0].result
    assert [key for key, *_ in items] == keys
    assert len(replica.store.chunk_reads) == len(set(replica.store.chunk_reads))


def test_huge_value_does_not_displace_other_keys(replica: DiskReplica) -> None:
    replica.list_page(0, 200)
    replica.put(b"huge", bytes(MAX_ENTRY_BYTES))
    assert replica.value(b"huge") == bytes(MAX_ENTRY_BYTES)
    assert not replica.list_page(0, 200)


@pytest.mark.parametrize(
    "options", [{}, {"limit": 3}, {"full": True}, {"keys_only": True, "full": True}]
)
def test_page_is_the_same_whether_cold_or_hot(options: dict[str, Any]) -> None:
    """The values exceed the size limit of a page. The third read finds protected entries."""
    replica = create_bootstrapped_replica()
    replica.request(("lease_grant", 1, 60_000), leased_put(KEYS[0], 1))
    for key in KEYS[1:20]:
        replica.put(key, bytes(100 * KIB))
    cold_page = replica.read("list", **options)
    for _ in range(2):
        assert replica.read("list", **options) == cold_page
        for key in KEYS[:20] * 2:
            replica.value(key)


def test_writes_never_use_cache(replica: DiskReplica) -> None:
    del replica.state.read_cache
    revision = replica.state.revision
    replica.request(
        txn(("get", KEYS[0]), ("put", b"n", b"1"), when=(("value", ">", b"", KEYS[0]),)),
        ("add", b"n"),
        operation("copy", prefix=b"000", to=b"copy"),
        ("delete", KEYS[0]),
    )
    assert replica.state.revision == revision + 4


@pytest.mark.ci
@pytest.mark.parametrize("key_count", [1, 30])
def test_lists_match_model_while_chunks_change(replica: DiskReplica, key_count: int) -> None:
    """Chunks hold several versions of a key and tombstones, and compaction rewrites them."""
    rng = Random(key_count)
    model = {key: key * 64 for key in KEYS[:key_count]}
    for _ in range(60):
        for key in rng.choices(KEYS[:key_count], k=5):
            model[key] = rng.randbytes(8)
            replica.put(key, model[key])
            if rng.random() < 0.2:
                del model[key]
                replica.execute("delete", key=key)
        if rng.random() < 0.7:
            replica.commit()
        if rng.random() < 0.3:
            replica.execute("compact", keep=0)
            replica.run_compaction()
        items, *_ = replica.read("list", end=KEYS[key_count]).result
        assert {key: value for key, value, *_ in items} == model


@pytest.mark.ci
@pytest.mark.parametrize(("key_bytes", "value_bytes"), [(8, 0), (8, 256), (4_000, 0), (8, 9_000)])
def test_capacity_bounds_allocated_memory(key_bytes: int, value_bytes: int) -> None:
    cache = ReadCache(CACHE_BYTES)
    tracemalloc.start()
    try:
        for number in range(2**40, 2**40 + 1_500):
            key = number.to_bytes(key_bytes)
            version = Version(number, key, bytes(value_bytes), number, 1, 0, "anna", 0, number)
            cache.put(key, pack_latest(number, number, 1), pack_item(version), was_read=True)
        allocated_bytes, _peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # The last version and its key are still referenced here.
    assert CACHE_BYTES / 2 < allocated_bytes - key_bytes - value_bytes < CACHE_BYTES
