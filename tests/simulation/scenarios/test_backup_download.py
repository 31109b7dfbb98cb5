"""Full and incremental backups, downloaded by the real client code from a simulated cluster."""

import io
from random import Random
from unittest.mock import patch

import pytest

from dkv._errors import Compacted, RequestError
from dkv._limits import MS, SECOND
from dkv.client import Client
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.kv.version import Version
from dkv_actors.core.messages.messages import DiskPressure
from dkv_actors.state_machine.compactor import BACKUP_TIMEOUT_US
from dkv_services.backup.download import (
    ClusterChangedError,
    RolledBackError,
    SnapshotDownload,
    fetch_changes,
    fetch_head,
)
from dkv_services.backup.file_format import BackupReader
from tests.simulation.scenarios.backup_client import connect, single_node
from tests.support.protocol.requests import txn
from tests.support.seeds import seeds
from tests.support.simulator.backups import restore_node, take_backup
from tests.support.simulator.world import World

KEY_COUNT = 8
# With two versions per part, even small backups have many parts, which end inside revisions.
with_tiny_parts = patch("tests.support.stores.state_store._MAX_VERSIONS_PER_SCAN", 2)


def is_purged(world: World) -> bool:
    state = world.nodes["n1"].state
    return bool(state.purged_id == state.compacted_id > 0)


class _Workload:
    """Writes, compacts and injects faults, and records what each revision changed."""

    def __init__(self, world: World, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self._live_keys: set[bytes] = set()
        self.changes: list[tuple[int, bytes, bytes | None]] = []

    def step(self) -> str:
        """Do something at random, and return a random node."""
        world = self._world
        action = self._rng.choice(["write"] * 6 + ["nothing"] * 4 + ["restart", "compact"])
        if action == "write":
            self.write()
        elif action == "compact":
            assert world.call("n1", "compact", keep=self._rng.randrange(5)).ok
            world.run(self._rng.randrange(20 * MS))
        elif action == "restart":
            world.restart(self._rng.choice([str(world.leader()), *world.names]))
            world.run_until(world.is_serving)
            # If the leader was re-elected, n1 may still address its previous run. A read is
            # repeated then, but a write without a session would time out.
            assert world.get("n1", b"a").ok
        return self._rng.choice(world.names)

    def write(self) -> None:
        values: dict[bytes, bytes | None] = {}
        for key in self._rng.sample([b"a", b"b", b"c", b"d"], 3):
            is_deleted = key in self._live_keys and self._rng.random() < 0.3
            value = self._rng.randbytes(4)
            values[key] = None if is_deleted else value
        ops = [("put", key, value) if value else ("delete", key) for key, value in values.items()]
        [outcome] = self._world.call_many("n1", txn(*ops))
        assert outcome.ok
        self.changes += [(outcome.revision, *item) for item in values.items()]
        self._live_keys -= values.keys()
        self._live_keys |= {key for key, value in values.items() if value}


def download_base(kv: Client) -> tuple[int, list[Version]]:
    file = io.BytesIO()
    revision = SnapshotDownload(kv).save(file).header.revision
    file.seek(0)
    return revision, [version for part in BackupReader(file, "").versions() for version in part]


@with_tiny_parts
def base_and_changes_equal_the_store(seed: int) -> None:
    world = World(seed=seed)
    world.serve()
    rng = Random(seed)
    workload = _Workload(world, rng)
    kv = connect(world, workload.step)
    cluster = fetch_head(kv).cluster_id
    revision, versions = download_base(connect(world))
    for _ in range(20):
        workload.write()
        try:
            changes = fetch_changes(kv, revision, cluster=cluster, max_bytes=rng.choice([1, 10**7]))
        except Compacted:
            assert fetch_head(kv).compact_revision > revision + 1, "nothing was compacted"
            revision, versions = download_base(connect(world))
            continue
        expected = [row for row in workload.changes if revision < row[0] <= changes.revision]
        actual = [(version.revision, version.key, version.value) for version in changes.versions]
        is_complete = bool(actual) and sorted(actual) == sorted(expected)
        assert is_complete, "the changes differ from the writes"
        revision = changes.revision
        versions += changes.versions
    if fetch_head(connect(world)).compact_revision <= revision + 1:
        versions += fetch_changes(connect(world), revision, cluster=cluster).versions
        for key, value in {version.key: version.value for version in versions}.items():
            outcome = world.get("n1", key)
            assert (outcome.item.value if outcome.result else None) == value


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(4))
def test_base_and_changes_equal_the_store_under_faults(seed: int) -> None:
    base_and_changes_equal_the_store(seed)


def partitioned_leader_fails_the_poll(seed: int) -> None:
    world = World(seed=seed)
    leader = world.serve()
    kv = connect(world, lambda: leader)
    head = fetch_head(kv)
    world.partition(leader)
    try:
        fetch_changes(kv, head.revision, cluster=head.cluster_id)
    except RequestError:
        return
    raise AssertionError("a partitioned node claimed that the backup is up to date")


def test_partitioned_leader_does_not_confirm_that_the_backup_is_current() -> None:
    partitioned_leader_fails_the_poll(1)


@with_tiny_parts
def changes_end_with_the_revision_that_reaches_the_size(seed: int) -> None:
    world = single_node(seed)
    head = fetch_head(connect(world))
    write = txn(*[("put", b"%d" % number, b"") for number in range(5)])
    world.call_many("n1", write, write)
    changes = fetch_changes(connect(world), head.revision, cluster=head.cluster_id, max_bytes=1)
    assert (changes.revision, len(changes.versions)) == (head.revision + 1, 5)
    assert not changes.is_caught_up


def test_changes_end_with_the_revision_that_reaches_the_size() -> None:
    changes_end_with_the_revision_that_reaches_the_size(1)


def polling_does_not_prevent_purging(seed: int) -> None:
    world = single_node(seed)
    for _ in range(8):
        world.put("n1", b"k", b"v")
    head = fetch_head(connect(world))
    fetch_changes(connect(world), head.revision, cluster=head.cluster_id)
    world.call("n1", "compact")
    world.run(SECOND)
    assert is_purged(world), "polling for changes keeps compacted versions"


def test_polling_for_changes_does_not_prevent_purging() -> None:
    polling_does_not_prevent_purging(1)


@with_tiny_parts
def slow_backup_survives_auto_compaction(seed: int) -> None:
    world = single_node(seed, policy=StorageLimits(history_versions=KEY_COUNT))

    def overwrite_keys() -> None:
        world.call_many("n1", *[("put", b"%d" % number, b"v") for number in range(KEY_COUNT)])

    def upload_slowly(*_counts: int) -> None:
        world.put("n1", b"0", b"v")
        world.run(6 * SECOND)

    overwrite_keys()
    world.call_many("n1", *[("put", b"%d" % (KEY_COUNT - 1), b"v")] * KEY_COUNT)
    assert SnapshotDownload(connect(world)).save(io.BytesIO(), upload_slowly).keys == KEY_COUNT
    world.run_until(lambda: is_purged(world), BACKUP_TIMEOUT_US // 6)


def test_slow_full_backup_survives_auto_compaction() -> None:
    slow_backup_survives_auto_compaction(1)


@pytest.mark.parametrize("is_closed", [True, False])
def test_purging_resumes_when_a_backup_is_closed_or_times_out(is_closed: bool) -> None:
    world = single_node()
    world.call_many("n1", *[("put", b"k", b"v")] * 3)
    download = SnapshotDownload(connect(world))
    world.call("n1", "compact")
    if is_closed:
        download.close()
    world.run(BACKUP_TIMEOUT_US // 6)
    assert is_purged(world) == is_closed
    world.run_until(lambda: is_purged(world), BACKUP_TIMEOUT_US)


def closed_connection_ends_its_backup(seed: int) -> None:
    world = single_node(seed)
    world.call_many("n1", *[("put", b"k", b"v")] * 3)
    SnapshotDownload(connect(world))
    world.call("n1", "compact")
    world.close_client_connection("n1", b"client")
    world.run(2 * SECOND)
    assert is_purged(world), "a closed connection keeps compacted versions"


def test_closed_connection_ends_its_backup() -> None:
    closed_connection_ends_its_backup(1)


@with_tiny_parts
def backup_expires_when_space_is_short(seed: int, shortage: str = "versions") -> None:
    limits = {
        "versions": StorageLimits(history_versions=10),
        "bytes": StorageLimits(history_bytes=10_000),
        "disk": StorageLimits(),
    }
    world = single_node(seed, policy=limits[shortage])
    node = world.nodes["n1"]
    puts = [("put", b"k", bytes(999))] * 12
    world.call_many("n1", *puts)
    first = SnapshotDownload(connect(world))
    world.put("n1", b"other", b"")
    world.call("n1", "compact")
    # This one starts after the compaction, so its requests do not show that it needs the history.
    second = SnapshotDownload(connect(world))
    world.run(SECOND)
    assert not is_purged(world)
    if shortage == "disk":
        node.disk.pressure = DiskPressure.LOW
    else:
        assert all(outcome.ok for outcome in world.call_many("n1", *puts))
    world.run(3 * SECOND)
    assert is_purged(world), "a backup keeps compacted versions although space is short"
    assert [line.reason for line in node.log_lines].count("snapshot_expired") == 1
    for download in first, second:
        with pytest.raises(Compacted, match="start the backup again"):
            download.save(io.BytesIO())
    assert SnapshotDownload(connect(world)).save(io.BytesIO()).keys == 2


@pytest.mark.parametrize("shortage", ["versions", "bytes", "disk"])
def test_backup_expires_when_space_is_short(shortage: str) -> None:
    backup_expires_when_space_is_short(1, shortage)


@pytest.mark.parametrize(
    "limits", [StorageLimits(history_versions=10), StorageLimits(history_bytes=10_000)]
)
def test_large_deletion_does_not_erase_changes_before_they_are_read(limits: StorageLimits) -> None:
    world = single_node(policy=limits)
    kv = connect(world)
    world.call_many("n1", *[("put", b"k%d" % number, bytes(999)) for number in range(20)])
    world.run(20 * SECOND)
    head = fetch_head(kv)
    world.put("n1", b"audited", b"")
    deletion = world.call("n1", "delete_range", start=b"k")
    world.run(5 * SECOND)
    assert len(fetch_changes(kv, head.revision, cluster=head.cluster_id).versions) == 21
    assert world.call("n1", "watch", revision=deletion.revision, prev_kv=True).ok
    world.run(10 * SECOND)
    assert world.nodes["n1"].state.keys.usage.unpurged_versions == 0


def test_changes_continue_after_the_revisions_that_a_restore_skipped() -> None:
    world = single_node()
    kv = connect(world)
    world.put("n1", b"old", b"v")
    old = fetch_head(kv)
    restore_node(world, "n1", take_backup(world, lambda _part: "n1"))
    world.reset_history()
    world.serve()
    with pytest.raises(ClusterChangedError):
        fetch_changes(kv, old.revision, cluster=old.cluster_id)
    new = fetch_head(kv)
    with pytest.raises(Compacted):
        fetch_changes(kv, old.revision + 1, cluster=new.cluster_id)
    world.put("n1", b"new", b"v")
    [version] = fetch_changes(kv, new.revision, cluster=new.cluster_id).versions
    assert (version.key, version.revision) == (b"new", new.revision + 1)


def test_rolled_back_history_is_detected() -> None:
    world = single_node()
    kv = connect(world)
    world.put("n1", b"k", b"v")
    base = SnapshotDownload(kv)
    cluster = base.header.cluster_id
    assert fetch_changes(kv, 2, cluster=cluster, since_timestamp_ms=base.last_write_ms).is_caught_up
    with pytest.raises(RolledBackError):
        fetch_changes(kv, 2, cluster=cluster, since_timestamp_ms=base.last_write_ms - 1)
    with pytest.raises(RolledBackError):
        fetch_changes(kv, 3, cluster=cluster)


def test_changes_include_only_used_leases_and_changed_access_rules() -> None:
    world = single_node()
    kv = connect(world)
    head = fetch_head(kv)
    world.call_many(
        "n1", ("lease_grant", 1, 9_000), ("lease_grant", 2, 8_000), ("put", b"k", b"", None, 2)
    )
    changes = fetch_changes(kv, 0, cluster=head.cluster_id, access_tag=head.access_tag)
    assert [(record.lease, record.ttl_ms) for record in changes.leases] == [(2, 8_000)]
    assert changes.head.access is None
    world.call("n1", "access_role_add", name="app")
    changes = fetch_changes(kv, 1, cluster=head.cluster_id, access_tag=head.access_tag)
    assert changes.head.access == SnapshotDownload(kv).header.access != b""
