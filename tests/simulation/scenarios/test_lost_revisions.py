"""Tests clients that have seen revisions which were lost by restoring an older backup.

A restore makes the revision jump ahead, by an amount that depends on the wall clock. Reads and
watches inside the resulting gap fail with `compacted`.
"""

import io

import pytest

from dkv._limits import SECOND
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.kv.revision_gaps import Gap
from dkv_actors.core.kv.version import id_at
from dkv_actors.core.raft.settings import LogRetention
from dkv_services.backup.file_format import BackupReader, pack_backup
from tests.simulation.scenarios.lost_revisions import (
    check_lost_revisions,
    check_refused,
    restore_cluster,
    watched_revisions,
    write,
)
from tests.support.seeds import seeds
from tests.support.simulator.backups import restore_node, take_backup
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import World

YEAR_MS = 365 * 86_400_000


@pytest.fixture
def world() -> World:
    """A single node at revision 6."""
    # Tracing hashes all messages to check determinism, which these tests do not need.
    world = World(1, ["n1"], traced=False)
    world.serve()
    write(world, 5)
    return world


def back_up(world: World) -> bytes:
    return take_backup(world, lambda _: "n1")


def with_recorded_gaps(data: bytes, *gaps: Gap) -> bytes:
    """Return a copy of the backup whose header lists exactly these gaps."""
    reader = BackupReader(io.BytesIO(data), "backup")
    return b"".join(pack_backup(reader.header._replace(gaps=gaps), reader.versions()))


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(2))
def test_no_client_continues_from_lost_revision(seed: int) -> None:
    check_lost_revisions(seed)


def test_gap_survives_a_second_restore(world: World) -> None:
    start = restore_cluster(world, back_up(world))
    new_revisions = write(world, 1)
    restore_cluster(world, back_up(world))
    check_refused(world, "n1", 7)
    assert world.call("n1", "list", revision=start).ok
    assert watched_revisions(world, "n1", 7) == new_revisions


def restore_keeping_revision(world: World) -> None:
    restore_node(world, "n1", back_up(world), is_final=True)
    world.reset_history()
    world.serve()


def test_kept_revision_leaves_an_inherited_gap_alone(world: World) -> None:
    restore_cluster(world, back_up(world))
    (last,) = write(world, 1)
    restore_keeping_revision(world)
    write(world, 1)
    assert watched_revisions(world, "n1", 7) == [last, last + 1]
    check_refused(world, "n1", 7)


@pytest.mark.parametrize("later_writes", [0, 1])
def test_kept_revision_stays_readable_if_backup_lacks_tombstones(
    world: World, later_writes: int
) -> None:
    deleted = delete_and_compact_like_etcd(world)
    write(world, later_writes)
    restore_keeping_revision(world)
    assert world.call("n1", "list", revision=deleted + later_writes).ok
    if later_writes:
        assert world.call("n1", "watch", revision=deleted).code == "compacted"


def test_unconfirmed_revisions_are_rejected_but_keep_their_data(world: World) -> None:
    """Recovery from quorum loss records possibly uncommitted revisions as a gap."""
    restore_cluster(world, with_recorded_gaps(back_up(world), Gap(5, 6)))
    restore_cluster(world, back_up(world))
    for revision in (5, 6, 7):
        check_refused(world, "n1", revision)
    assert watched_revisions(world, "n1", 5) == [5, 6]


@pytest.mark.parametrize("years", [(30, 0), (0, -1), (0, -50), (-50, -50), (200, 200), (200, 0)])
def test_watch_from_lost_revision_fails_despite_wrong_clocks(
    world: World, years: tuple[int, int]
) -> None:
    data = back_up(world)
    seen_revisions = write(world, 1)
    for offset in years:
        world.nodes["n1"].wall_offset_ms = offset * YEAR_MS
        start = restore_cluster(world, data)
        assert write(world, 1) == [start + 1]
        for revision in seen_revisions:
            assert world.call("n1", "watch", revision=revision + 1).code == "compacted"
        seen_revisions.append(start)


def test_snapshot_includes_revision_gaps() -> None:
    world = World(1, traced=False)
    for node in world.nodes.values():
        # Keep at most about eight log
        # entries, so that a lagging node needs a snapshot.
        node.spec = update_spec(
            node.spec, retention=LogRetention(catch_up_entries=4, entries=8, step=4)
        )
    world.serve()
    start = restore_cluster(world, back_up(world))
    world.crash("n3")
    world.run_until(lambda: world.is_serving("n1", "n2"))
    write(world, 20)
    world.run(3 * SECOND)
    world.start("n3")
    world.run_until(lambda: world.nodes["n3"].state.meta().snapshot_index and world.is_serving())
    assert world.call("n3", "list", revision=start - 1).code == "compacted"
    assert world.call("n3", "list", revision=start).ok


def test_watch_resumes_after_restore_of_fully_compacted_backup(world: World) -> None:
    assert world.call("n1", "compact").ok
    restore_cluster(world, back_up(world))
    assert write(world, 1) == watched_revisions(world, "n1", 7, prev_kv=True)


def test_restore_does_not_advance_compaction_past_initial_revision(world: World) -> None:
    assert world.call("n1", "compact", revision=1).ok
    restore_cluster(world, back_up(world))
    assert watched_revisions(world, "n1", 1) == [2, 3, 4, 5, 6]


@pytest.mark.parametrize("revision", [0, 1], ids=["older format", "current"])
def test_backup_of_empty_store_is_restored(revision: int) -> None:
    world = World(1, ["n1"], traced=False)
    world.serve()
    header = BackupReader(io.BytesIO(back_up(world)), "backup").header
    restore_cluster(world, b"".join(pack_backup(header._replace(revision=revision), [])))
    assert write(world, 1) == watched_revisions(world, "n1", 1)
    check_refused(world, "n1", revision + 1)


def test_compaction_does_not_count_lost_revisions(world: World) -> None:
    restore_cluster(world, back_up(world))
    new_revisions = write(world, 1)
    assert world.call("n1", "compact", keep=4).result[0] == 4
    assert world.call("n1", "compact", revision=10).result[0] == 6
    check_refused(world, "n1", 10)
    assert watched_revisions(world, "n1", 7) == new_revisions


def test_restored_history_is_compacted_to_the_limits_without_a_write(world: World) -> None:
    revisions = [world.put("n1", b"busy", b"").revision for _ in range(8)]
    data = take_backup(world, lambda _part: "n1")
    node = world.nodes["n1"]
    node.spec = update_spec(node.spec, policy=StorageLimits(history_versions=4))
    restore_cluster(world, data)
    world.run(5 * SECOND)
    assert node.state.compacted_revision == revisions[-5]


def test_second_restore_invalidates_lock_and_issues_higher_token(world: World) -> None:
    data = back_up(world)
    restore_cluster(world, data)
    with ClientProcess(world, "old") as old, ClientProcess(world, "new") as new:
        lock = old.kv.lock("job")
        permit = old.run(lock.acquire())
        restore_cluster(world, data)
        assert new.run(new.kv.lock("job").acquire()).token > permit.token
        world.run_until(permit.lost.is_set)


def delete_and_compact_like_etcd(world: World) -> int:
    """Return the revision of the deletion."""
    world.put("n1", b"gone", b"")
    deletion, _compaction = world.call_many("n1", ("delete", b"gone"), ("compact",))
    state = world.nodes["n1"].state
    # Like etcd, purge the tombstone along with the value that it hides.
    for revision in (deletion.revision - 1, deletion.revision):
        state.drop_versions([id_at(revision, 0)])
    return deletion.revision


def test_compacted_revision_cannot_be_watched_if_backup_lacks_its_tombstones(world: World) -> None:
    deleted = delete_and_compact_like_etcd(world)
    restore_cluster(world, back_up(world))
    assert world.call("n1", "watch", revision=deleted).code == "compacted"
    assert world.call("n1", "list").ok
