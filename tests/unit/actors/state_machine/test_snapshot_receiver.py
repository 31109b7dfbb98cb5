"""Tests for receiving a snapshot in chunks, with both SQLite and in-memory stores.

The key versions are transferred first. The metadata and the client sessions follow, from a copy
that the sender makes for each receiver.

The receiver writes to a staged store, which replaces the active store once it is complete.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import msgpack
import pytest
from msgspec.structs import astuple, replace

from dkv._limits import MAX_SUB_REVISIONS, MIB
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.snapshot_format import pack_meta, running_checksum
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import STEP_US, run_to_completion
from dkv_actors.core.kv.store import Meta, RecordKind, Store, Stores
from dkv_actors.core.kv.version import id_at
from dkv_actors.core.messages.entries import WINDOW_BYTES
from dkv_actors.core.messages.messages import MAX_CHUNKS_IN_FLIGHT, Chunk, ChunkRequest, ReadChunk
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.state_machine.job_runner import Job, JobRunner
from dkv_actors.state_machine.snapshot_receiver import SnapshotReceiver
from dkv_actors.state_machine.snapshot_sender import SnapshotSender
from tests.support.actors.replica import Replica
from tests.support.stores import DiskError, MemoryStores, SimDisk

DISK_ID = 9
# These sizes are tiny, so that a small state needs many chunks and commits.
CHUNK_BYTES = 150
BYTES_PER_COMMIT = 300
# The names of the clients, each of which opens a session.
AUTHORS = ("anna", "boris", "clara", "dora", "emil", "fritz", "gustav", "hans", "ida")


class NodeStorage(NamedTuple):
    """The factory for a node's stores, and the node's active state store."""

    stores: Stores
    state_store: Store


@pytest.fixture(params=["memory", "sqlite"])
def reopen(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Callable[[], NodeStorage]]:
    """Yield a function that simulates a crash of the receiving node and reopens its storage."""
    if request.param == "memory":
        disk = SimDisk()

        def open_memory() -> NodeStorage:
            disk.lose_unsynced()
            stores = MemoryStores(disk)
            return NodeStorage(stores, stores.state_store(DISK_ID))

        yield open_memory
        return
    directories: list[DataDirectory] = []

    def close() -> None:
        for directory in directories:
            for store in directory._stores:
                store.close(orderly=False)
            directory.close()
        directories.clear()

    def open_sqlite() -> NodeStorage:
        close()
        directories.append(DataDirectory(tmp_path / "n9"))
        return NodeStorage(directories[0], directories[0].state_store(DISK_ID))

    yield open_sqlite
    close()


@pytest.fixture
def source() -> Replica:
    """Return a replica with overwritten and deleted keys, and sessions with cached responses."""
    replica = Replica()
    for number in range(40):
        replica.put(b"%d" % (number % 25), b"value %d" % number)
    replica.execute("delete", key=b"3")
    for author in AUTHORS:
        session = replica.session(author)
        header = {"author": author, "session": session, "first_sequence": 1}
        replica.execute("put", header, key=author.encode(), value=b"1")
    return replica


class Transfer:
    """A snapshot transfer from `replica` into `stores`, which a test advances chunk by chunk."""

    def __init__(self, replica: Replica, stores: Stores) -> None:
        self.replica = replica
        self.counters = Counters()
        self.runner = JobRunner(Replica(replica.limits).state)
        self.runner.state._committed_meta = Meta(DISK_ID)
        self.receiver = SnapshotReceiver(
            self.runner, stores, self.counters, BYTES_PER_COMMIT, self._record_meta
        )
        self.meta: Meta | None = None  # Set once the snapshot is complete.
        self.sender = SnapshotSender(CHUNK_BYTES)

    def _record_meta(self, meta: Meta, _state: State) -> Job:
        self.meta = meta
        yield None

    def deliver(self, chunk: Chunk) -> Meta | None:
        """Let the receiver store a chunk, and return the metadata if the snapshot is complete."""
        self.receiver.receive(chunk)
        self.run()
        return self.meta

    def run(self) -> None:
        """Run the receiver's background jobs to completion."""
        while len(self.runner):
            self.runner.now_us += STEP_US
            self.runner.run()

    def fetch_chunk(self) -> Chunk:
        """Return the chunk that the receiver requests next, without delivering it."""
        self.run()
        self.receiver.accept_offer(5)  # The leader offers a snapshot. The log index is arbitrary.
        self.run()
        _destination, request = self.runner.outbox.pop()
        assert isinstance(request, ChunkRequest)
        self.sender.handle_request(ReadChunk("n9", b"config", *astuple(request)))
        response = self.sender.read_next_chunk(self.replica.state, "n9")
        assert response is not None
        return response.chunk

    def copy_chunks(self, limit: int = 1_000) -> Meta | None:
        """Deliver up to `limit` chunks, and return the snapshot's metadata if it is complete."""
        for _ in range(limit):
            meta = self.deliver(self.fetch_chunk())
            if meta is not None:
                return meta
        return None


def assert_same_state(actual: State, expected: State) -> None:
    assert actual.applied_index == expected.applied_index
    assert actual.checksum == expected.checksum
    assert actual.id_sum == expected.id_sum  # The sum of all version ids.
    assert actual.state_hash == expected.state_hash
    assert dict(actual.key_index.items()) == dict(expected.key_index.items())
    assert list(actual.records.packed()) == list(expected.records.packed())


def test_received_state_equals_source(source: Replica, reopen: Callable[[], NodeStorage]) -> None:
    transfer = Transfer(source, reopen().stores)
    meta = transfer.copy_chunks()
    assert meta is not None
    assert meta.disk_id == DISK_ID
    assert meta.snapshot_index == source.state.applied_index
    assert meta.configuration == b"config"
    keys = transfer.receiver.keys
    state = run_to_completion(transfer.receiver.activate(meta))
    assert_same_state(state, source.state)
    storage = reopen()
    assert storage.stores.staged() is None
    state = State(storage.state_store, source.limits, keys=keys)
    assert_same_state(state, source.state)


def test_transfer_resumes_after_restart(source: Replica, reopen: Callable[[], NodeStorage]) -> None:
    transfer = Transfer(source, reopen().stores)
    assert transfer.copy_chunks(6) is None
    last_id = transfer.receiver.last_id
    resumed_transfer = Transfer(source, reopen().stores)
    resumed_transfer.run()
    assert 0 < resumed_transfer.receiver.last_id <= last_id
    source.put(b"meanwhile", b"")
    meta = resumed_transfer.copy_chunks()
    assert meta is not None
    assert meta.applied_index == source.state.applied_index


def test_incomplete_snapshot_is_not_used_as_state(
    source: Replica, reopen: Callable[[], NodeStorage]
) -> None:
    transfer = Transfer(source, reopen().stores)
    transfer.copy_chunks(6)
    storage = reopen()
    assert storage.stores.staged() is not None
    assert storage.state_store.meta().applied_index == 0


def test_session_transfer_restarts_if_source_state_changes(
    source: Replica, reopen: Callable[[], NodeStorage]
) -> None:
    """The sessions span several chunks, and a new sender copies them from a later state."""
    transfer = Transfer(source, reopen().stores)
    while not transfer.receiver.records:
        assert transfer.copy_chunks(1) is None
    transfer.sender = SnapshotSender(CHUNK_BYTES)
    source.put(b"one more", b"")
    meta = transfer.copy_chunks()
    assert meta is not None
    assert meta.applied_index == source.state.applied_index
    assert len(transfer.receiver.records) == len(AUTHORS) + 1  # The sessions and the terms.


def generate_bad_chunks(chunk: Chunk) -> Iterator[Chunk]:
    """Yield variants of a chunk that fail their checksum, or are not at the requested position."""
    yield replace(chunk, versions=bytes([chunk.versions[0] ^ 1, *chunk.versions[1:]]))
    yield replace(chunk, versions=chunk.versions[1:])
    yield replace(chunk, versions=b"")
    yield replace(chunk, checksum=bytes(8))
    yield replace(chunk, version_id=chunk.version_id + 1)
    yield replace(chunk, record_offset=1)


def test_corrupt_or_unrequested_chunk_is_ignored(
    source: Replica, reopen: Callable[[], NodeStorage]
) -> None:
    transfer = Transfer(source, reopen().stores)
    transfer.copy_chunks(3)
    last_id = transfer.receiver.last_id
    chunk = transfer.fetch_chunk()
    for bad_chunk in generate_bad_chunks(chunk):
        assert transfer.deliver(bad_chunk) is None
        assert transfer.receiver.last_id == last_id
    assert transfer.copy_chunks() is not None


MALFORMED_FIELDS: list[dict[str, Any]] = [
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
    {
        "versions": b"",
        "meta": msgpack.packb(Meta(0, 5)),
        "records": ((RecordKind.SESSION, 1, b"\xc1"),),
    },
    {
        "versions": b"",
        "meta": msgpack.packb(Meta(0, 5)),
        "records": ((RecordKind.SESSION, 1, msgpack.packb((1, 2))),),
    },
    {"versions": b"", "meta": msgpack.packb(("x",) * len(Meta._fields))},
]


@pytest.mark.parametrize("fields", MALFORMED_FIELDS)
@pytest.mark.ci
def test_malformed_chunk_with_valid_checksum_restarts_transfer(
    source: Replica, reopen: Callable[[], NodeStorage], fields: dict[str, Any]
) -> None:
    transfer = Transfer(source, reopen().stores)
    transfer.copy_chunks(3)
    chunk = replace(transfer.fetch_chunk(), has_more=False, **fields)
    parts = (chunk.version_id, chunk.versions, chunk.records, chunk.meta)
    chunk = replace(chunk, checksum=running_checksum(transfer.receiver._checksum, *parts))
    assert transfer.deliver(chunk) is None
    assert transfer.counters.get("snapshots_corrupt") == 1
    assert transfer.receiver.store is None
    assert transfer.copy_chunks() is not None


def build_chunk_request(member: str, version_id: int) -> ReadChunk:
    """Return the request of a member that has received all versions up to `version_id`."""
    return ReadChunk(
        member=member,
        configuration=b"",
        version_id=version_id,
        copy_index=0,  # No part of the sender's copy of the sessions has arrived yet.
        record_offset=0,
        checksum=bytes(8),
    )


def read_window(sender: SnapshotSender, source: Replica, request: ReadChunk) -> list[Chunk]:
    """Return all chunks that the sender has after a request."""
    sender.handle_request(request)
    responses = iter(lambda: sender.read_next_chunk(source.state, request.member), None)
    return [response.chunk for response in responses]


def test_sender_that_is_behind_receiver_does_not_respond(source: Replica) -> None:
    request = build_chunk_request("n9", (source.state.revision + 1) * MAX_SUB_REVISIONS)
    assert not read_window(SnapshotSender(CHUNK_BYTES), source, request)
    assert read_window(SnapshotSender(CHUNK_BYTES), source, build_chunk_request("n9", 0))


def test_sender_discards_a_copy_whose_configuration_is_outdated(source: Replica) -> None:
    sender = SnapshotSender(CHUNK_BYTES)
    request = build_chunk_request("n9", id_at(source.state.revision, MAX_SUB_REVISIONS - 1))
    assert read_window(sender, source, request)[0].has_more
    request = replace(request, configuration=b"new", copy_index=source.state.applied_index)
    assert read_window(sender, source, request)[0].meta == pack_meta(source.state, b"new")


def test_failed_read_does_not_discard_a_staged_snapshot_as_corrupt(source: Replica) -> None:
    stores = MemoryStores(SimDisk())
    stores.state_store(DISK_ID)
    staged = stores.stage(5)
    failing_read = patch.object(staged, "load", side_effect=DiskError("disk I/O error"))
    with patch.object(stores, "staged", return_value=staged), failing_read:
        transfer = Transfer(source, stores)
        with pytest.raises(DiskError):
            transfer.run()
    assert transfer.receiver.store is staged


@pytest.mark.parametrize(
    ("value_bytes", "window"),
    [
        (CHUNK_BYTES, MAX_CHUNKS_IN_FLIGHT),
        pytest.param(MIB, WINDOW_BYTES // MIB, marks=pytest.mark.ci),
    ],
)
def test_both_sides_hold_at_most_one_window_of_chunks(value_bytes: int, window: int) -> None:
    source = Replica()
    for number in range(window + 5):
        source.put(b"%d" % number, bytes(value_bytes))
    transfer = Transfer(source, MemoryStores(SimDisk()))
    transfer.fetch_chunk()
    request = build_chunk_request("n9", 0)
    chunks = read_window(transfer.sender, source, request)
    assert len(chunks) == window
    acknowledgement = replace(request, checksum=chunks[1].checksum, is_acknowledgement=True)
    chunks += read_window(transfer.sender, source, acknowledgement)
    assert len(chunks) == window + 2
    assert not read_window(transfer.sender, source, acknowledgement)

    for chunk in chunks:
        transfer.receiver.receive(chunk)
    transfer.run()
    assert transfer.receiver.last_id == chunks[window].version_id
