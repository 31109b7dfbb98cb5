"""The `snapshot` operation, which reads a consistent backup in parts.

Each result is (key versions, position to continue after, metadata). Only the first part has
metadata. Any replica can serve the next part.
"""

import io
from pathlib import Path
from typing import Any

import pytest

from dkv._errors import Code
from dkv._limits import INT_MAX, KIB
from dkv._protocol.results import BackupMetadata, ListResult
from dkv_actors.core.kv.incarnation import Incarnation
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import KEYS_PER_STEP, STEP_US
from dkv_actors.core.kv.store import Store
from dkv_actors.core.kv.version import Version, id_at, version_bytes
from dkv_actors.core.limits import StateLimits
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from dkv_services.backup.file_format import header_from_metadata, save_backup
from tests.support.actors.replica import (
    Replica,
    SteppedRead,
    create_bootstrapped_replica,
    unpack_op_responses,
)

CLUSTER_ID = b"c" * 16


class SqliteReplica(Replica):
    """A replica backed by SQLite, which returns parts of a different size than the memory store."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.state = State(SqliteStateStore(directory / "state.db", 1), StateLimits())


def fill(replica: Replica, start: int, stop: int, size: int = 40) -> None:
    """Set the cluster id, and apply a deterministic mix of puts and range deletes."""
    replica.state.incarnation = Incarnation(CLUSTER_ID)
    for number in range(start, stop):
        replica.cluster_time_ms += 1
        replica.put(b"%d" % (number % 700), bytes(size))
        if number % 50 == 0:
            replica.execute(
                "delete_range", start=b"%d" % (number % 7), end=b"%d" % (number % 7 + 1)
            )


def resume_arguments(metadata: dict[str, Any]) -> dict[str, Any]:
    """Return the request arguments that identify a backup in progress."""
    return {
        name: metadata[name]
        for name in ("cluster_id", "applied_index", "revision", "compact_revision")
    }


def start_backup(replica: Replica) -> dict[str, Any]:
    """Read the first part, and return the arguments for requesting further parts."""
    _versions, _after, metadata = replica.read("snapshot").result
    return resume_arguments(metadata)


@pytest.mark.ci
def test_backup_is_consistent_despite_concurrent_writes(tmp_path: Path) -> None:
    """The parts come alternately from two replicas with different part sizes."""
    sqlite_replica = SqliteReplica(tmp_path)
    memory_replica = Replica()
    for replica in (sqlite_replica, memory_replica):
        fill(replica, 0, 20_000)
    sqlite_replica.state.commit()
    versions, after, metadata = sqlite_replica.read("snapshot").result
    backup = resume_arguments(metadata)
    all_versions = list(versions)
    parts = 1
    expected = memory_replica.state.store.scan(0, through=2**62)
    while len(expected) < metadata["revision"]:
        expected += memory_replica.state.store.scan(expected[-1].id, through=2**62)
    while versions:
        for replica in (sqlite_replica, memory_replica):
            fill(replica, parts * 10, parts * 10 + 30)
        replica = (sqlite_replica, memory_replica)[parts % 2]
        versions, after, part_metadata = replica.read("snapshot", **backup, after=after).result
        assert part_metadata is None
        all_versions += versions
        parts += 1
    assert parts > 5
    assert after == 0
    all_versions = [Version(*fields) for fields in all_versions]
    assert all_versions[:5_000] == expected[:5_000]
    assert all_versions[-1].revision == backup["revision"]
    assert sqlite_replica.state.revision > backup["revision"]
    # Saving verifies the versions against the checksums in the header.
    save_backup(
        io.BytesIO(), header_from_metadata(BackupMetadata.from_wire(metadata), 0), [all_versions]
    )


@pytest.mark.ci
def test_parts_are_bounded_and_do_not_flush_store(tmp_path: Path) -> None:
    replica = SqliteReplica(tmp_path)
    fill(replica, 0, 3_000, size=1_000)
    store = replica.state.store
    # `_new` buffers the changes that have not been written to SQLite yet.
    unflushed_versions = dict(store._new.versions)
    assert unflushed_versions
    versions, after, metadata = replica.read("snapshot").result
    revision = metadata["revision"]
    sizes = []
    while versions:
        sizes.append(sum(version_bytes(Version(*fields)) for fields in versions))
        versions, after, _metadata = replica.read("snapshot", revision=revision, after=after).result
    assert max(sizes) < 300 * KIB
    assert len(sizes) > 8
    assert store._new.versions == unflushed_versions


def test_foreign_or_lagging_replica_rejects_request() -> None:
    replica = Replica()
    fill(replica, 0, 10)
    backup = start_backup(replica)
    assert replica.read("snapshot", **backup, after=4096).code is Code.OK
    wrong_cluster = replica.read("snapshot", **{**backup, "cluster_id": b"d" * 16})
    assert wrong_cluster.code is Code.BAD_REQUEST
    assert "a different cluster" in wrong_cluster.message
    future_index = replica.read(
        "snapshot", **{**backup, "applied_index": replica.state.applied_index + 1}
    )
    assert future_index.code is Code.FUTURE_REVISION
    future_revision = replica.read("snapshot", **{**backup, "revision": replica.state.revision + 1})
    assert future_revision.code is Code.FUTURE_REVISION


def test_maximum_argument_values_are_handled(tmp_path: Path) -> None:
    replica = SqliteReplica(tmp_path)
    fill(replica, 1, 10)
    extremes = {
        "after": INT_MAX,
        "applied_index": 0,
        "compact_revision": INT_MAX,
        "cluster_id": CLUSTER_ID,
    }
    assert replica.read("snapshot", **extremes, revision=9).result == ((), 0, None)
    assert replica.read("snapshot", **extremes, revision=INT_MAX).code is Code.FUTURE_REVISION
    assert replica.read("snapshot", applied_index=INT_MAX).code is Code.FUTURE_REVISION
    # Without a revision, the request starts a new backup.
    versions, _after, _metadata = replica.read("snapshot", after=INT_MAX).result
    assert versions


def test_backup_fails_if_its_remaining_versions_are_purged() -> None:
    replica = Replica()
    fill(replica, 0, 40)
    backup = start_backup(replica)
    assert replica.execute("compact", revision=20).code is Code.OK
    # The compaction has not deleted any versions yet.
    for revision in (5, 20, 21):
        assert replica.read("snapshot", **backup, after=id_at(revision, 0)).code is Code.OK
    replica.run_compaction()
    for revision, code in ((5, Code.COMPACTED), (20, Code.COMPACTED), (21, Code.OK)):
        response = replica.read("snapshot", **backup, after=id_at(revision, 0))
        assert response.code is code, revision
    new_backup = start_backup(replica)
    assert new_backup["compact_revision"] == 20
    assert replica.read("snapshot", **new_backup, after=id_at(5, 0)).code is Code.OK


def test_empty_store_has_one_part() -> None:
    versions, _after, _metadata = Replica().read("snapshot").result
    assert versions == ()


@pytest.mark.parametrize("committed", [True, False])
def test_scan_can_resume_after_any_version(tmp_path: Path, committed: bool) -> None:
    """This includes uncommitted versions, and versions stored together in one database row."""
    replica = SqliteReplica(tmp_path)
    fill(replica, 0, 300)
    if committed:
        replica.state.commit()
    store: Store = replica.state.store
    version_ids = [version.id for version in store.scan(0, through=2**62)]
    assert version_ids == sorted(set(version_ids))
    assert len(version_ids) > 300
    for start in range(0, len(version_ids), 7):
        end = min(start + 90, len(version_ids) - 1)
        versions = store.scan(version_ids[start], through=version_ids[end])
        assert [version.id for version in versions] == version_ids[start + 1 : end + 1]
        assert [
            version.id for version in store.scan(version_ids[start] - 1, through=version_ids[start])
        ] == [version_ids[start]]


@pytest.mark.ci
def test_parts_form_valid_backup_file() -> None:
    replica = Replica()
    parts = []
    fill(replica, 0, 2_000)
    versions, after, metadata = replica.read("snapshot").result
    backup = resume_arguments(metadata)
    while versions:
        parts.append([Version(*fields) for fields in versions])
        versions, after, _metadata = replica.read("snapshot", **backup, after=after).result
    summary = save_backup(
        io.BytesIO(), header_from_metadata(BackupMetadata.from_wire(metadata), 5), parts
    )
    assert summary.keys == ListResult(*replica.read("list", count_only=True).result).count
    assert summary.header.state_hash == replica.state.state_hash


def test_leases_count_toward_the_size_of_the_first_part(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dkv_actors.core.kv.reads.backup._MAX_PART_BYTES", 602_000)
    replica = create_bootstrapped_replica()
    for key in (b"a", b"b"):
        replica.put(key, bytes(300_000))
    assert len(replica.read("snapshot").result[0]) == 2
    replica.request(*[("lease_grant", lease, 5_000) for lease in range(1, 500)])
    assert len(replica.read("snapshot").result[0]) == 1


def test_first_part_is_unaffected_by_writes_between_its_steps() -> None:
    replica = create_bootstrapped_replica()
    replica.request(*[("lease_grant", lease, 5_000) for lease in range(1, KEYS_PER_STEP + 2)])
    replica.execute("put", key=b"k", value=b"", lease=KEYS_PER_STEP + 1)
    expected = replica.read("snapshot")
    read = SteppedRead(replica.state, (("snapshot",),))
    assert read.step() is None
    replica.request(("lease_revoke", KEYS_PER_STEP + 1), ("put", b"later", b""))
    packed = read.step()
    assert packed is not None
    assert unpack_op_responses(packed) == [expected]


def test_listing_many_leases_is_charged_to_the_turn() -> None:
    """A turn ends only when its budget is spent, so free steps would hold up the heartbeats."""
    replica = create_bootstrapped_replica()
    replica.request(*[("lease_grant", lease, 5_000) for lease in range(1, KEYS_PER_STEP + 2)])
    read = SteppedRead(replica.state, (("snapshot",),))
    start_us = replica.state.budget.spent_us
    assert read.step() is None
    assert replica.state.budget.spent_us - start_us >= STEP_US
