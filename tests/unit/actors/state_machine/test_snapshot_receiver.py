"""Receiving a snapshot in chunks, into SQLite's stores and into those in memory."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgpack
import pytest
from msgspec.structs import astuple, replace

from dkv.counters import Counters
from dkv.kv.snapshot_format import running_checksum
from dkv.kv.state import State
from dkv.kv.steps import STEP_US, run_to_completion
from dkv.kv.store import Meta, Store, Stores
from dkv.kv.version import id_at
from dkv.limits import MAX_SUB_REVISIONS
from dkv.messages.messages import Chunk, ChunkRequest, ReadChunk
from dkv_actors.state_machine.job_runner import JobRunner
from dkv_actors.state_machine.snapshot_receiver import SnapshotReceiver
from dkv_actors.state_machine.snapshot_sender import TRANSFER_TIMEOUT_US, SnapshotSender
from dkv_actors.storage.data_dir import DataDirectory
from tests.support.replica import Replica
from tests.support.stores import MemoryStores, SimDisk

DISK = 9
# small, so that a few values need many chunks
CHUNK_BYTES = 150
STAGED_BYTES = 300
AUTHORS = ("anna", "boris", "clara", "dora", "emil", "fritz", "gustav", "hans", "ida")


class Opened(NamedTuple):
    stores: Stores
    table: Store


@pytest.fixture(params=["memory", "sqlite"])
def reopen(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[[], Opened]]:
    """Opens the stores of a node that was killed. Each call kills it and starts it again."""
    if request.param == "memory":
        disk = SimDisk()

        def open_memory() -> Opened:
            disk.lose_unsynced()
            stores = MemoryStores(disk)
            return Opened(stores, stores.state_store(DISK))

        yield open_memory
        return
    opened: list[DataDirectory] = []

    def close() -> None:
        for directory in opened:
            for table in directory._stores:
                table.close(orderly=False)  # type: ignore[call-arg]
            directory.close()
        opened.clear()

    def open_folder() -> Opened:
        close()
        opened.append(DataDirectory(tmp_path / "n9"))
        return Opened(opened[0], opened[0].state_store(DISK))

    yield open_folder
    close()


@pytest.fixture
def source() -> Replica:
    """A state with overwritten and deleted keys, and with sessions that hold answers."""
    replica = Replica()
    for number in range(40):
        replica.put(b"%d" % (number % 25), b"value %d" % number)
    replica.execute("delete", key=b"3")
    for author in AUTHORS:
        session = replica.session(author)
        place = {"author": author, "session": session, "first": 1}
        replica.execute("put", place, key=author.encode(), value=b"1")
    return replica


class Receiver:
    def __init__(self, replica: Replica, stores: Stores) -> None:
        self.replica = replica
        self.counters = Counters()
        self.runner = JobRunner(Replica(replica.limits).state)
        self.runner.state._committed_meta = Meta(DISK)
        self.staging = SnapshotReceiver(self.runner, stores, self.counters, STAGED_BYTES)
        self.copying = SnapshotSender(CHUNK_BYTES)

    def run(self) -> None:
        while len(self.runner):
            self.runner.now_us += STEP_US
            self.runner.run()

    def chunk(self) -> Chunk:
        self.run()
        self.staging.accept_offer(5)
        self.run()
        _to, ask = self.runner.out.pop()
        assert isinstance(ask, ChunkRequest)
        copied = self.copying.read_chunk(
            self.replica.state, ReadChunk("n9", b"config", *astuple(ask)), 1
        )
        assert copied is not None
        return copied.chunk

    def go_on(self, chunks: int = 1_000) -> Meta | None:
        for _ in range(chunks):
            meta = self.staging.receive(self.chunk())
            if meta is not None:
                return meta
        return None


def is_like(state: State, other: State) -> bool:
    def facts(s: State) -> Any:
        index = dict(s.key_index.items())
        return s.applied_index, s.checksum, s.id_sum, s.state_hash, index, s.records.packed()

    return bool(facts(state) == facts(other))


def test_a_received_state_equals_the_original(
    source: Replica, reopen: Callable[[], Opened]
) -> None:
    receiver = Receiver(source, reopen().stores)
    meta = receiver.go_on()
    assert meta is not None
    assert (meta.disk_id, meta.snapshot_index, meta.configuration) == (
        DISK,
        source.state.applied_index,
        b"config",
    )
    keys = receiver.staging.keys
    state = run_to_completion(receiver.staging.install(meta))  # type: ignore[arg-type]
    assert is_like(state, source.state)
    again = reopen()
    assert again.stores.staged() is None
    state = State(again.table, source.limits, keys=keys)
    assert is_like(state, source.state)


def test_chunks_received_before_a_restart_are_not_asked_for_again(
    source: Replica, reopen: Callable[[], Opened]
) -> None:
    receiver = Receiver(source, reopen().stores)
    assert receiver.go_on(6) is None
    row = receiver.staging.last_id
    again = Receiver(source, reopen().stores)
    again.run()
    assert 0 < again.staging.last_id <= row
    source.put(b"meanwhile", b"")
    meta = again.go_on()
    assert meta is not None
    assert meta.applied_index == source.state.applied_index


def test_an_unfinished_snapshot_does_not_count_as_state(
    source: Replica, reopen: Callable[[], Opened]
) -> None:
    receiver = Receiver(source, reopen().stores)
    receiver.go_on(6)
    again = reopen()
    assert again.stores.staged() is not None
    assert again.table.meta().applied_index == 0


def test_a_state_that_changes_during_the_last_chunks_makes_them_start_again(
    source: Replica, reopen: Callable[[], Opened]
) -> None:
    """The sessions need several chunks. The sender has lost its copy, so the head differs."""
    receiver = Receiver(source, reopen().stores)
    while not receiver.staging.records:
        assert receiver.go_on(1) is None
    receiver.copying = SnapshotSender(CHUNK_BYTES)
    source.put(b"one more", b"")
    meta = receiver.go_on()
    assert meta is not None
    assert meta.applied_index == source.state.applied_index
    assert len(receiver.staging.records) == len(AUTHORS)


def damaged(chunk: Chunk) -> Iterator[Chunk]:
    """Chunks that do not fit their checksum, or that were not asked for."""
    yield replace(chunk, versions=bytes([chunk.versions[0] ^ 1, *chunk.versions[1:]]))
    yield replace(chunk, versions=chunk.versions[1:])
    yield replace(chunk, versions=b"")
    yield replace(chunk, checksum=bytes(8))
    yield replace(chunk, version_id=chunk.version_id + 1)
    yield replace(chunk, session_offset=1)


def test_a_damaged_or_foreign_chunk_changes_nothing(
    source: Replica, reopen: Callable[[], Opened]
) -> None:
    receiver = Receiver(source, reopen().stores)
    receiver.go_on(3)
    row = receiver.staging.last_id
    chunk = receiver.chunk()
    for wrong in damaged(chunk):
        assert receiver.staging.receive(wrong) is None
        assert receiver.staging.last_id == row
    assert receiver.go_on() is not None


JUNK: list[dict[str, Any]] = [
    {"versions": b"\xc1"},
    {"versions": msgpack.packb(())},
    {"versions": msgpack.packb(7)},
    {"versions": msgpack.packb((1, 2))},
    {"versions": msgpack.packb(["x"] * 10)},
    {"versions": msgpack.packb(((2**40, 2**41), (b"k",), *[0] * 8))},
    {"versions": msgpack.packb((1, b"k", b"v", 1, 1, 0, "", 0, 0, 77))},
    {"versions": b"", "meta": b"\xc1"},
    {"versions": b"", "meta": msgpack.packb(7)},
    {"versions": b"", "meta": msgpack.packb((1,) * 40)},
    {"versions": b"", "meta": msgpack.packb(Meta(0, 5))},
    {"versions": b"", "meta": msgpack.packb(Meta(0, 5)), "sessions": ((1, b"\xc1"),)},
    {"versions": b"", "meta": msgpack.packb(Meta(0, 5)), "sessions": ((1, msgpack.packb((1, 2))),)},
    {"versions": b"", "meta": msgpack.packb(("x",) * len(Meta._fields))},
]


@pytest.mark.parametrize("junk", JUNK)
def test_nonsense_with_a_valid_checksum_discards_only_the_received_part(
    source: Replica, reopen: Callable[[], Opened], junk: dict[str, Any]
) -> None:
    receiver = Receiver(source, reopen().stores)
    receiver.go_on(3)
    chunk = replace(receiver.chunk(), has_more=False, **junk)
    parts = (chunk.version_id, chunk.versions, chunk.sessions, chunk.meta)
    chunk = replace(chunk, checksum=running_checksum(receiver.staging._checksum, *parts))
    assert receiver.staging.receive(chunk) is None
    assert receiver.counters.get("snapshots_damaged") == 1
    assert receiver.staging.store is None
    assert receiver.go_on() is not None


def test_a_replica_that_has_less_than_the_member_does_not_answer(source: Replica) -> None:
    asked = ReadChunk("n9", b"", (source.state.revision + 1) * MAX_SUB_REVISIONS, 0, 0, bytes(8))
    assert SnapshotSender(CHUNK_BYTES).read_chunk(source.state, asked, 1) is None
    assert (
        SnapshotSender(CHUNK_BYTES).read_chunk(source.state, replace(asked, version_id=0), 1)
        is not None
    )


def test_copies_of_sessions_do_not_last(source: Replica) -> None:
    copier = SnapshotSender(CHUNK_BYTES)

    def ask(member: str, now_us: int) -> bool:
        last = id_at(source.state.revision, MAX_SUB_REVISIONS - 1)
        return (
            copier.read_chunk(source.state, ReadChunk(member, b"", last, 0, 0, bytes(8)), now_us)
            is not None
        )

    assert ask("n0", 1)
    assert ask("n1", 2)
    assert ask("n7", TRANSFER_TIMEOUT_US + 1)
    assert [*copier._copies_by_member] == ["n1", "n7"]
