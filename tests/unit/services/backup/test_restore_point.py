"""Choosing a restore point, and reading its chain of objects."""

import io
from collections import Counter
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import astuple, replace

from dkv._limits import MIB
from dkv._packing import pack
from dkv._protocol.results import BackupLease
from dkv.testing import MemoryCluster
from dkv_actors.core.kv.version import Version
from dkv_services.backup.batches import decode_batch
from dkv_services.backup.catalog import BackupObject, Timeline
from dkv_services.backup.chain import (
    DEFAULT_LEASE_TTL_MS,
    RestorePoint,
    read_versions,
    verify_chain,
)
from dkv_services.backup.download import fetch_head
from dkv_services.backup.download_cache import DownloadCache
from dkv_services.backup.encryption import AgeIdentity
from dkv_services.backup.file_format import BackupError
from dkv_services.backup.repository import IdentityError, Repository
from dkv_services.backup.restore_point import (
    NotRestorableError,
    RestoreTarget,
    read_point,
    select_timeline,
)
from tests.support.backup.memory_store import MemoryStore
from tests.support.backup.scripted_history import ScriptedHistory

LEASE = BackupLease(7, 5_000, "owner")
LEASE_WITH_REUSED_ID = BackupLease(7, 9_000_000, "bob")
DEFAULT_LEASE = BackupLease(7, DEFAULT_LEASE_TTL_MS, "alice")


class Backup(ScriptedHistory):
    def __init__(self, *identities: AgeIdentity) -> None:
        self.store = MemoryStore()
        self.identities = identities
        self.warnings: list[str] = []
        super().__init__(self.store, recipients=tuple(key.recipient for key in identities))

    def restore(self, orphan_count: int = 0, **target: int) -> RestorePoint:
        """Read a point, and check that it has exactly the history up to its revision."""
        repository = Repository(self.store, self.identities, DownloadCache(io.BytesIO()))
        [timeline] = repository.timelines()
        verify = partial(verify_chain, repository)
        point = read_point(
            repository, timeline, RestoreTarget(**target), verify, self.warnings.append
        )
        expected = [item for item in self.versions if item.revision <= point.plan.revision]
        assert [item for part in read_versions(repository, point.plan) for item in part] == expected
        assert point.summary.header.id_sum == point.summary.id_sum
        assert point.summary.header.revision == point.plan.revision
        assert len(point.summary.orphans) == orphan_count
        return point

    def failure(self, **target: int) -> str:
        with pytest.raises(NotRestorableError) as caught:
            self.restore(**target)
        return str(caught.value)

    def corrupt(self, item: BackupObject, offset: int = -10) -> None:
        data = bytearray(self.store.objects[item.name])
        data[offset] ^= 1
        self.store.objects[item.name] = bytes(data)


def test_every_point_is_restored_from_overlapping_objects() -> None:
    backup = Backup()
    backup.append_segment(3)
    backup.write(b"a", b"b")
    backup.upload_base()
    backup.write(b"a", value=None)
    backup.upload_segment(after=2)
    backup.append_segment()
    for revision in range(1, backup.revision + 1):
        point = backup.restore(revision=revision)
        assert (point.plan.revision, point.time_ms) == (revision, revision * 1_000)
        assert backup.restore(time_ms=point.time_ms) == point
    assert backup.restore() == point
    assert not backup.warnings


def test_each_object_is_downloaded_once() -> None:
    backup = Backup()
    for _ in range(40):
        backup.append_segment()
    operations: list[tuple[str, str]] = []
    backup.store.on_operation = lambda operation, name: operations.append((operation, name))
    assert backup.restore(time_ms=80_500).plan.revision == 80
    reads = Counter(name for operation, name in operations if operation == "read")
    assert reads == dict.fromkeys(backup.store.objects.keys() - {backup.first_access.name}, 1)


@pytest.mark.ci
@given(
    segments=st.lists(st.lists(st.integers(1, 9), min_size=1, max_size=3), min_size=1, max_size=3),
    target_s=st.integers(1, 9),
)
def test_time_must_divide_the_revisions(segments: list[list[int]], target_s: int) -> None:
    backup = Backup()
    for times_s in [*segments, [10]]:
        for time_s in times_s:
            backup.write(b"k", timestamp_ms=time_s * 1_000)
        backup.upload_segment()
    time_ms = target_s * 1_000
    in_time = {item.revision for item in backup.versions if item.timestamp_ms <= time_ms}
    candidates = sorted(revision for revision in in_time if revision + 1 not in in_time)
    times = [item.timestamp_ms for item in backup.versions]
    before, after = times[: candidates[0]], times[candidates[0] :]
    if len(candidates) == 1 and (before[-1], after[0]) == (max(before), min(after)):
        assert [backup.restore(time_ms=time_ms).plan.revision] == candidates
    elif len(candidates) == 1:
        assert backup.failure(time_ms=time_ms).count("--to-revision") > 1
    else:
        options = " or ".join(f"--to-revision {revision}" for revision in candidates)
        assert backup.failure(time_ms=time_ms).endswith(f"use {options}")


def test_damage_does_not_hide_that_a_time_is_ambiguous() -> None:
    backup = Backup()
    backup.write(b"k", timestamp_ms=9_000)
    backup.upload_segment()
    backup.corrupt(backup.append_segment())
    assert "ambiguous" in backup.failure(time_ms=3_500)


def test_unreachable_target_names_the_nearest_points() -> None:
    backup = Backup()
    backup.append_segment()
    backup.write(b"lost")
    backup.write(b"lost")
    backup.upload_gap()
    assert "--to-revision 3 " in backup.failure()
    backup.upload_base()
    for message in (backup.failure(revision=4), backup.failure(time_ms=3_001)):
        assert "has a gap" in message
        assert "--to-revision 3 " in message
        assert "--to-revision 5 " in message
    assert "--to-revision 1 " in backup.failure(time_ms=999)
    assert "--to-revision 5 " in backup.failure(time_ms=5_001)
    assert "--to-revision 5 " in backup.failure(revision=6)


@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize("damage", ["flipped", "empty", "swapped", "vanished"])
def test_damaged_segment_is_named_with_last_restorable_point(damage: str, position: int) -> None:
    backup = Backup()
    segments = [backup.append_segment() for _ in range(3)]
    item = segments[position]
    objects = backup.store.objects
    if damage == "flipped":
        backup.corrupt(item)
    elif damage == "vanished":
        backup.store.on_operation = lambda _operation, name: name == item.name and objects.pop(name)
    else:
        objects[item.name] = b"" if damage == "empty" else objects[segments[position - 1].name]
    message = backup.failure()
    assert item.name in message
    assert f"--to-revision {item.after} " in message
    backup.restore(revision=item.after)


def test_other_objects_replace_damaged_ones() -> None:
    backup = Backup()
    backup.append_segment()
    base = backup.upload_base()
    backup.append_segment()
    overlapping = backup.upload_segment(after=1)
    damaged = (base, overlapping)
    for item in damaged:
        backup.corrupt(item)
    assert backup.restore().plan.revision == backup.revision
    assert all(item.name in str(backup.warnings) for item in damaged)


@pytest.mark.parametrize("change", [{"previous_id": 5}, {"author": 5}, {"id": 1.5 * 2**13}, None])
def test_forged_segment_is_rejected(change: dict[str, object] | None) -> None:
    backup = Backup()
    backup.write(b"a")
    backup.write(b"b")
    version = backup.versions.pop()
    if change:
        backup.versions.append(replace(version, **change))
    assert backup.append_segment().name in backup.failure()


@pytest.mark.parametrize(("count", "value_bytes"), [(0, 1), (2**20, 1), (1_000, MIB)])
def test_batch_of_implausible_size_is_rejected(count: int, value_bytes: int) -> None:
    _id, *columns = astuple(Version(1, b"k", bytes(value_bytes), 1, 1, 0, "", 0, 0))
    assert len(decode_batch(pack([[1, 2], *columns]))) == 2
    with pytest.raises(ValueError, match=r"too large|length"):
        decode_batch(pack([[1] * count, *columns]))


def test_compaction_is_kept_but_never_passes_the_target() -> None:
    backup = Backup()
    backup.write(b"first", value=None)
    del backup.latest[b"first"]
    backup.write(b"first")
    backup.write(b"k")
    backup.upload_segment(compacted=4)
    assert backup.restore(revision=3).summary.header.compact_revision == 3


def test_lease_is_not_confused_with_a_later_one_that_has_its_id() -> None:
    backup = Backup()
    backup.write(b"a", lease=7)
    backup.upload_segment(LEASE)
    backup.write(b"b", lease=7)
    backup.write(b"a", b"b", value=None, lease=7)
    backup.write(b"c", lease=7)
    backup.write(b"c", value=None, lease=7)
    backup.write(b"d", lease=7)
    backup.write(b"d")
    backup.upload_segment(LEASE_WITH_REUSED_ID)
    leases = [backup.restore(revision=n).summary.header.leases for n in range(2, 9)]
    assert leases == [(LEASE,), (LEASE,), (), (DEFAULT_LEASE,), (), (LEASE_WITH_REUSED_ID,), ()]


def test_lease_that_has_lost_its_first_keys_is_not_restored() -> None:
    backup = Backup()
    backup.write(b"a", b"b", lease=7)
    backup.upload_segment(LEASE)
    backup.write(b"a", value=None, lease=7)
    backup.upload_segment()
    assert backup.restore(orphan_count=1).summary.header.leases == ()


def test_lease_that_ended_before_the_base_is_not_restored() -> None:
    backup = Backup()
    backup.write(b"a", lease=7)
    backup.upload_base()
    assert backup.restore(orphan_count=1).summary.header.leases == ()


def test_lease_comes_from_the_base_or_gets_the_default() -> None:
    backup = Backup()
    backup.write(b"a", lease=7)
    backup.upload_base(LEASE)
    backup.write(b"b", lease=8)
    backup.upload_segment()
    assert backup.restore().summary.header.leases == (LEASE, DEFAULT_LEASE._replace(lease=8))


def test_access_rules_are_the_newest_and_never_silently_older() -> None:
    with MemoryCluster() as cluster:
        cluster.client(name="attacker")
        cluster.revoke("attacker")
        access = fetch_head(cluster.client()).access
    assert access
    backup = Backup()
    backup.append_segment()
    item = backup.upload_access(access)
    assert backup.restore(revision=1).summary.header.access == access
    backup.corrupt(item)
    assert item.name in backup.failure()
    backup.append_segment()
    backup.store.delete([item.name])
    assert "newest access rules" in backup.failure()


def test_wrong_identity_is_told_from_corruption() -> None:
    pytest.importorskip("pyrage")
    backup = Backup(AgeIdentity.generate())
    item = backup.append_segment()
    backup.restore()
    for offset in (26, 80, -1):  # The recipient's type, the wrapped key, and the payload.
        backup.corrupt(item, offset)
        assert "corrupt" in backup.failure()
        backup.corrupt(item, offset)
    backup.identities = (AgeIdentity.generate(),)
    with pytest.raises(IdentityError, match="does not match"):
        backup.restore()
    backup.identities = ()
    with pytest.raises(IdentityError, match="no identity"):
        backup.restore()


def test_timeline_must_be_unambiguous() -> None:
    backup = Backup()
    ScriptedHistory(backup.store, b"\xaa" * 15 + b"\xbb").append_segment()
    timelines = Repository(backup.store).timelines()
    assert select_timeline(timelines, "BB", RestoreTarget()) is timelines[1]
    assert select_timeline(timelines, None, RestoreTarget(revision=2)) is timelines[1]
    assert select_timeline(timelines, None, RestoreTarget(time_ms=2_000)) is timelines[1]
    for abbreviation in (None, "aa", "cc"):
        for target in (RestoreTarget(), RestoreTarget(revision=1), RestoreTarget(revision=9)):
            with pytest.raises(BackupError, match="choose one with --timeline"):
                select_timeline(timelines, abbreviation, target)


def test_target_does_not_choose_between_clusters_that_ran_side_by_side() -> None:
    idle = Backup()
    idle.append_segment()
    ScriptedHistory(idle.store, b"\xbb" * 16).append_segment(9)
    timelines = Repository(idle.store).timelines()
    for target in (RestoreTarget(time_ms=8_000), RestoreTarget(revision=8)):
        with pytest.raises(BackupError, match="choose one with --timeline"):
            select_timeline(timelines, None, target)


def test_later_access_object_reveals_the_loss_of_the_last_segment() -> None:
    backup = Backup()
    segment = backup.append_segment()
    backup.upload_access(b"")
    backup.store.delete([segment.name])
    assert "revisions 2 to 3" in backup.failure()


def test_fast_agent_clock_does_not_hide_the_first_writes_of_a_cluster() -> None:
    backup = Backup()
    base = backup.first_base._replace(last_write_ms=0, created_ms=3_600_000)
    backup.store.objects[base.name] = backup.store.objects.pop(backup.first_base.name)
    backup.append_segment()
    backup.append_segment()
    assert backup.restore(time_ms=4_000).plan.revision == 4
    assert "after the last write" in backup.failure(time_ms=3_600_000)


@pytest.mark.parametrize("uploads_each_write", [False, True])
@pytest.mark.parametrize("wrong_ms", [1, 99_000])
def test_misdated_write_next_to_the_target_is_ambiguous(
    wrong_ms: int, uploads_each_write: bool
) -> None:
    backup = Backup()
    for time_ms in (wrong_ms, 5_000):
        backup.write(b"k", timestamp_ms=time_ms)
        if uploads_each_write:
            backup.upload_segment()
    backup.write(b"k", timestamp_ms=100_000)
    backup.upload_segment()
    assert backup.failure(time_ms=3_000).endswith("use --to-revision 1 or --to-revision 2")


def test_write_that_was_uploaded_before_the_target_is_not_left_out() -> None:
    backup = Backup()
    backup.write(b"k", timestamp_ms=99_000)
    backup.upload_segment()
    backup.store.objects[backup.upload_base()._replace(created_ms=2_000).name] = b""
    assert backup.failure(time_ms=3_000).endswith("use --to-revision 1 or --to-revision 2")


def test_misdated_write_does_not_select_a_replaced_cluster() -> None:
    old = Backup().first_base
    misdated = old._replace(revision=2, last_write_ms=99_000)
    new = old._replace(cluster=b"new", revision=9, created_ms=5_000, last_write_ms=5_000)
    timelines = [Timeline(old.cluster, [old, misdated]), Timeline(new.cluster, [new])]
    assert select_timeline(timelines, None, RestoreTarget(time_ms=4_000)) is timelines[0]
    with pytest.raises(BackupError, match="choose one with --timeline"):
        select_timeline(timelines, None, RestoreTarget(time_ms=6_000))
