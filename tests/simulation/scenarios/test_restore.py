"""Tests that a restored cluster has the backup's data and is isolated from the original cluster."""

import io
from typing import Any

import pytest

from dkv._limits import INT_MAX, SECOND
from dkv._protocol.schema import BuiltInRole
from dkv_actors.core.principal import Principal
from dkv_services.backup.file_format import save_backup
from tests.simulation.scenarios import interrupted_restore
from tests.simulation.scenarios.secured_world import SecuredWorld, parse_certificate
from tests.support.backup.sample_backup import open_backup
from tests.support.protocol.requests import leased_put, session_header
from tests.support.protocol.results import parse_list
from tests.support.seeds import fresh_seeds, seeds
from tests.support.simulator.backups import restore_node, restore_world, take_backup
from tests.support.simulator.world import World

NAMES = ("n1", "n2", "n3")


def start_with_data(seed: int, keys: int = 30) -> World:
    world = World(seed)
    world.serve()
    for number in range(keys):
        node = world.names[number % 3]
        assert world.put(node, b"%d" % (number % 20), b"v%d" % number).ok
    assert world.call("n1", "delete", key=b"7").ok
    return world


def list_items(world: World, node: str) -> Any:
    return parse_list(world.call(node, "list")).items


@pytest.mark.parametrize("seed", seeds(3))
def test_restored_cluster_has_keys_revisions_and_hash_of_backup(seed: int) -> None:
    world = start_with_data(seed)
    index, state_hash = world.call("n2", "hash").result
    expected = list_items(world, "n2")
    # A backup is read in parts, and the callback chooses the node that serves each part.
    data = take_backup(world, lambda _: "n2")
    summary = restore_world(world, data)
    assert summary.header.applied_index == index
    # The disks were replaced, so the simulator's invariant checks must forget the old log.
    world.reset_history()
    world.serve()
    for name in world.names:
        assert list_items(world, name) == expected
        assert world.call(name, "hash", index=index).result == (index, state_hash)
    backup_revision = summary.header.revision
    # A restore skips far ahead, so that revisions issued after the backup are not reused.
    assert world.put("n3", b"new", b"v").revision > backup_revision + 10**9
    for name in world.names:
        world.restart(name)
    world.run_until(world.is_serving)
    assert len(list_items(world, "n1")) == len(expected) + 1


def test_restored_keys_whose_lease_is_not_in_backup_are_deleted() -> None:
    original = World(1, ["n1"])
    original.serve()
    for lease, key in ((7, b"orphan"), (8, b"leased")):
        original.call_many("n1", ("lease_grant", lease, 60_000), leased_put(key, lease))
    original.nodes["n1"].state.leases.remove(7)
    world = World(2, ["n1"])
    assert restore_node(world, "n1", take_backup(original, lambda _: "n1")).orphans == (b"orphan",)
    world.serve()
    assert not world.get("n1", b"orphan").item
    assert world.get("n1", b"leased").item


@pytest.mark.parametrize(
    "seed_range",
    [
        pytest.param(range(1, 9), marks=pytest.mark.ci, id="1 to 8"),
        pytest.param(fresh_seeds(200), marks=pytest.mark.nightly, id="fresh"),
    ],
)
def test_interrupted_restore_serves_the_chosen_state_or_nobody(seed_range: range) -> None:
    for seed in seed_range:
        print(f"seed {seed}")
        interrupted_restore.check_interrupted_restore(seed)


def test_members_without_the_state_elect_nobody() -> None:
    interrupted_restore.check_adopters_elect_nobody(1)


def test_provisional_revision_is_never_served() -> None:
    interrupted_restore.check_provisional_revision_is_hidden(1)


@pytest.mark.ci
def test_revoked_initial_member_may_only_ask_for_the_restored_seed() -> None:
    def verify(text: bytes, user: str, wall_s: int) -> Principal:
        if ":" in user:
            return parse_certificate(text, user, wall_s)
        return Principal(user, BuiltInRole.NONE, INT_MAX, serial=1, is_node=True)

    original = start_with_data(1, keys=1)
    for name in ("n2", "n9"):
        assert original.call("n1", "access_revoke", name=name, serial=1, until=INT_MAX).ok
    world = SecuredWorld(verify)
    restore_world(world, take_backup(original, lambda _: "n1"))
    world.reset_history()
    world.start("n1")
    world.run(SECOND)
    assert world.authenticate("n9", "n1").code == "denied"
    assert world.authenticate("n2", "n1").ok
    assert world.call_as("n2", "n1", "join_info").result["stage"] == "restored"
    world.start("n2", "n3")
    world.run_until(world.is_serving)
    assert world.call_as("n2", "n1", "join_info").code == "denied"


def test_backup_without_a_log_position_reaches_all_members() -> None:
    """A snapshot of etcd may have an index that is no higher than the genesis entry's."""
    data = take_backup(start_with_data(1, keys=1), lambda _: "n1")
    reader = open_backup(data)
    file = io.BytesIO()
    save_backup(file, reader.header._replace(applied_index=1, term=0), reader.versions())
    world = World(2)
    restore_world(world, file.getvalue())
    world.serve()
    assert world.get("n3", b"0").item


def test_access_rules_are_restored() -> None:
    world = start_with_data(3, keys=1)
    assert world.call("n1", "access_role_add", name="app").ok
    expected = world.call("n1", "access").result
    data = take_backup(world, lambda _: "n1")
    restore_world(world, data)
    world.reset_history()
    world.serve()
    world.restart("n2")
    world.run_until(world.is_serving)
    assert world.call("n2", "access").result == expected


@pytest.mark.ci
def test_backup_stays_consistent_across_node_failover() -> None:
    world = start_with_data(4, keys=1_300)  # The backup then takes three reads.
    expected = list_items(world, "n1")

    def crash_and_write() -> None:
        if "n1" in world.running():
            world.crash("n1")
            world.run_until(lambda: world.is_serving("n2", "n3"))
        assert world.put("n2", b"meanwhile", b"v").ok

    data = take_backup(world, lambda part: ("n1", "n2", "n3", "n2", "n3")[part], crash_and_write)
    restore_world(world, data)
    world.reset_history()
    world.serve()
    assert list_items(world, "n2") == expected


def test_serializable_backup_works_without_quorum() -> None:
    world = start_with_data(9)
    for _ in range(10):
        world.run(SECOND)
        assert world.put("n1", b"last", b"v").ok
    world.run(SECOND)
    for name in ("n2", "n3"):
        world.crash(name)
    world.run(5 * SECOND)
    assert world.get("n1", b"last").code == "no_leader"
    data = take_backup(world, lambda _: "n1", serializable=True)
    summary = restore_world(world, data)
    world.reset_history()
    world.serve()
    assert world.get("n2", b"last").item.value == b"v"
    cluster_times = [world.nodes[name].raft.cluster_time_ms for name in world.names]
    # The replicated clock for lease and session expiry must not go backwards.
    assert min(cluster_times) >= summary.cluster_time_ms > 4_000


def test_restored_cluster_waits_for_all_members() -> None:
    world = start_with_data(5)
    data = take_backup(world, lambda _: "n1")
    restore_world(world, data)
    world.reset_history()
    world.start("n1", "n2")
    world.run(10 * SECOND)
    # `invariants.leaders` records the leader of every term so far.
    assert world.invariants.leaders == {}
    assert world.get("n1", b"1", serializable=True).code == "bootstrapping"
    assert world.call("n1", "tail").code == "bootstrapping"
    world.start("n3")
    world.run_until(world.is_serving)


def test_member_of_original_cluster_cannot_disrupt_restored_cluster() -> None:
    world = start_with_data(7)
    data = take_backup(world, lambda _: "n1")
    original_disk = world.nodes["n3"].disk
    restore_world(world, data)
    world.reset_history()
    world.serve()
    world.crash("n3")
    world.run_until(lambda: world.is_serving("n1", "n2"))
    terms = [world.nodes[name].raft.term for name in ("n1", "n2")]
    restored_disk = world.nodes["n3"].disk
    world.nodes["n3"].disk = original_disk
    original_disk.hard_state = original_disk.hard_state._replace(
        term=original_disk.hard_state.term + 90
    )
    world.invariants.tampered_nodes.add("n3")
    world.start("n3")
    world.run(5 * SECOND)
    assert [world.nodes[name].raft.term for name in ("n1", "n2")] == terms
    assert world.nodes["n1"].actors.consensus.counters.get("peer_cluster_mismatch")
    assert world.put("n1", b"k", b"v").ok
    world.crash("n3")
    world.nodes["n3"].disk = restored_disk
    world.start("n3")
    world.run_until(world.is_serving)


def test_restore_drops_sessions_and_does_not_reuse_their_ids() -> None:
    world = start_with_data(8)
    session = world.open_session("n1")
    header = session_header(session)
    assert world.call("n1", "put", header, key=b"once", value=b"v").ok
    data = take_backup(world, lambda _: "n1")
    summary = restore_world(world, data)
    assert summary.header.session_count == 1
    world.reset_history()
    world.serve()
    retry = world.call("n2", "put", header, key=b"once", value=b"v")
    assert retry.code == "session_lost"
    assert world.get("n2", b"once").item.version == 1
    new_session = world.open_session("n2")
    assert abs(new_session - session) > 2**32
    assert new_session > 2**32
