"""Tests that leases expire on time and never early.

The leader expires leases by appending an EXPIRE entry.
"""

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.kv.leases import MAX_EXPIRED_LEASES_PER_ENTRY
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.messages import AppendEntries, DiskPressure
from tests.simulation.scenarios.helpers import SHORT_LOG, check_convergence, put_values
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.actors.replica import create_bootstrapped_replica
from tests.support.protocol.requests import (
    event_keys,
    execute_op,
    execute_writes,
    leased_put,
    pick_follower,
    poll,
    txn,
)
from tests.support.protocol.results import parse_watch
from tests.support.seeds import seeds
from tests.support.simulator.backups import restore_world, take_backup
from tests.support.simulator.world import World, accept_all


def start_with_leased_key(world: World, ttl_s: int) -> str:
    """Start the cluster, attach the key "k" to lease 7, and return the leader."""
    leader = world.serve()
    assert execute_op(world, leader, txn(("lease_grant", 7, ttl_s * 1_000), leased_put(b"k", 7))).ok
    return leader


def has_expired(world: World) -> bool:
    """Return whether any node has deleted the leased key."""
    return any(
        version.key == b"k" and version.value is None for version in world.all_versions.values()
    )


def wait_for_expiry(world: World) -> float:
    """Run until the leased key is deleted, and return the simulated seconds that this took."""
    start_us = world.now_us
    world.run_until(lambda: has_expired(world), 100 * SECOND)
    return (world.now_us - start_us) / SECOND


def restore_leadership(world: World, name: str) -> None:
    world.heal()
    world.run(SECOND // 2)
    assert world.call_admin(name, "leader_transfer", name=name) == {"leader": name}


def test_lease_expires_on_time_despite_later_session_expiry() -> None:
    world = World(1)
    # A client session also expires through an EXPIRE entry, but much later than the lease.
    world.open_session(world.serve())
    assert execute_op(world, "n1", txn(("lease_grant", 7, 5_000), leased_put(b"k", 7))).ok
    assert 4.98 < wait_for_expiry(world) < 5.2


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(2))
def test_restart_of_idle_cluster_does_not_reset_ttl(seed: int) -> None:
    world = World(seed)
    start_with_leased_key(world, 30)
    world.run(20 * SECOND)
    for name in world.names:
        world.restart(name)
    world.run_until(world.is_serving)
    assert 9.9 < wait_for_expiry(world) < 11.3


def test_expire_entry_lost_with_leader_is_proposed_again() -> None:
    world = World(2)
    leader = start_with_leased_key(world, 5)
    world.run(4_800 * MS)
    world.partition(leader)
    world.run_until(lambda: world.leader() not in (None, leader))
    assert EntryKind.EXPIRE in [entry.kind for entry in world.nodes[leader].disk.entries.values()]
    restore_leadership(world, leader)
    assert 2.9 < wait_for_expiry(world) < 3.3


def test_stale_leader_does_not_expire_renewed_lease() -> None:
    """A leader that cannot replicate keeps advancing its lease clock beyond the committed log.

    When it is re-elected, it must resume from the log's time, or the lease would expire early.
    """
    world = World(3)
    leader = start_with_leased_key(world, 8)
    world.run(5_500 * MS)
    world.peer_filter = lambda sender, _receiver, msg: (
        sender != leader or type(msg) is not AppendEntries
    )
    world.run(3_500 * MS)
    assert EntryKind.EXPIRE in [entry.kind for entry in world.nodes[leader].disk.entries.values()]
    world.partition(leader)
    world.run_until(lambda: world.leader() not in (None, leader))
    world.peer_filter = accept_all
    sent_us = world.now_us
    assert execute_op(world, world.leader(), ("lease_renew", 7)).result == 8_000
    restore_leadership(world, leader)
    wait_for_expiry(world)
    assert world.now_us - sent_us > 8 * SECOND


def test_leases_get_grace_period_after_rejected_renewals() -> None:
    world = World(4, ["n1"])
    start_with_leased_key(world, 8)
    world.nodes["n1"].disk.pressure = DiskPressure.CRITICAL
    world.run(15 * SECOND)
    assert execute_op(world, "n1", ("lease_renew", 7)).code == "disk_low"
    world.nodes["n1"].disk.pressure = DiskPressure.NONE
    assert 2.8 < wait_for_expiry(world) < 5


@pytest.mark.parametrize("is_leader_stalled", [False, True])
def test_leases_get_grace_period_after_stall_of_shared_storage(is_leader_stalled: bool) -> None:
    """A renewal can wait behind other writes until the stall ends."""
    world = World(seed=1)
    leader = start_with_leased_key(world, 5)
    for name, node in world.nodes.items():
        if name != leader or is_leader_stalled:
            node.stall_us = 8 * SECOND
    assert 11 < wait_for_expiry(world) < 13
    assert world.leader() == leader


def test_overloaded_gateway_accepts_renewals() -> None:
    harness = GatewayHarness()
    while not harness.responses:
        harness.send(*[("put", b"k", b"v")] * 1_000)
    assert harness.codes() == ["busy"]
    harness.send(("lease_renew", 7), ("lease_renew", 8))
    assert harness.codes() == []


@pytest.mark.ci
def test_mass_expiry_is_split_across_entries() -> None:
    world = World(6, ["n1"])
    world.serve()
    count = 2 * MAX_EXPIRED_LEASES_PER_ENTRY + 1
    execute_writes(world, "n1", [("lease_grant", lease, 0) for lease in range(1, count + 1)])
    node = world.nodes["n1"]
    world.run_until(lambda: not node.state.leases.by_id, 4 * SECOND)
    assert [entry.kind for entry in node.disk.entries.values()].count(EntryKind.EXPIRE) == 3


@pytest.mark.ci
def test_lease_keys_are_deleted_in_order_in_one_revision() -> None:
    world = World(7, ["n1"])
    keys = [b"%d" % number for number in range(4_095)]
    start_with_leased_key(world, 5)
    execute_writes(world, "n1", [leased_put(key, 7) for key in keys])
    last_revision = execute_op(world, "n1", leased_put(b"k", 7)).result
    outcome = world.wait_for_outcome(poll(world, "n1", revision=last_revision + 1, limit=10_000))
    assert event_keys(outcome) == [*sorted(keys), b"k"]
    page = parse_watch(outcome)
    assert (page.complete_revision, page.is_at_revision_end) == (last_revision + 1, True)


def test_plain_put_detaches_key_from_lease_even_after_restart() -> None:
    replica = create_bootstrapped_replica()
    replica.request(("lease_grant", 7, 2_000), *[leased_put(key, 7) for key in (b"a", b"b", b"c")])
    replica.put(b"a", b"plain")
    replica.state.commit()
    replica = replica.restart()
    replica.put(b"b", b"plain")
    replica.execute("put", key=b"c", value=b"kept", ignore_lease=True)
    # Advance the timestamp of the log entries, and expire the leases that are then due.
    replica.cluster_time_ms = 2_000
    replica.apply_entry(EntryKind.EXPIRE)
    assert [replica.value(key) for key in (b"a", b"b", b"c")] == [b"plain", b"plain", None]


@pytest.mark.ci
def test_snapshot_includes_leases_and_their_keys() -> None:
    world = World(8, retention=SHORT_LOG)
    leader = start_with_leased_key(world, 15)
    lagging = pick_follower(world)
    world.partition(lagging)
    put_values(world, leader, 30)
    world.run(3 * SECOND)
    world.heal()
    world.run_until(lambda: world.nodes[lagging].state.meta().snapshot_index)
    wait_for_expiry(world)
    check_convergence(world)
    assert world.get(lagging, b"k").item is None


@pytest.mark.ci
def test_restored_lease_does_not_expire_before_cluster_serves() -> None:
    old = World(9)
    world = World(10)
    start_with_leased_key(old, 10)
    old.run(8 * SECOND)
    backup = take_backup(old, lambda _part: "n1")
    restore_world(world, backup)
    world.start("n1", "n2")
    world.run(20 * SECOND)
    world.start("n3")
    world.run_until(world.is_serving)
    assert execute_op(world, "n1", ("lease_renew", 8)).ok
    assert 9.8 < wait_for_expiry(world) < 10.2
