"""Leases end, and never early. docs/decisions/data-model.md lists the attacks by their numbers."""

import pytest

from dkv.limits import MAX_LEASES, MS, SECOND
from dkv.messages.entries import EntryKind
from dkv.messages.messages import AppendEntries
from tests.simulation.scenarios.backups import restore_node, take_backup
from tests.simulation.scenarios.helpers import SHORT_LOG, check_convergence, put_values
from tests.support.gateway_harness import GatewayHarness
from tests.support.replica import create_bootstrapped_replica
from tests.support.requests import (
    event_keys,
    execute_op,
    execute_writes,
    leased_put,
    pick_follower,
    poll,
    txn,
)
from tests.support.seeds import seeds
from tests.support.simulator.world import World, accept_all


def holding(world: World, ttl_s: int) -> str:
    """Start the cluster, give the key k the lease 7, and return the leader."""
    leader = world.serve()
    assert execute_op(world, leader, txn(("grant", 7, ttl_s * 1_000), leased_put(b"k", 7))).ok
    return leader


def has_ended(world: World) -> bool:
    return any(
        version.key == b"k" and version.value is None for version in world.all_versions.values()
    )


def seconds_until_it_ends(world: World) -> float:
    began_us = world.now_us
    world.run_until(lambda: has_ended(world), 100 * SECOND)
    return (world.now_us - began_us) / SECOND


def lead_again(world: World, name: str) -> None:
    world.heal()
    world.run(SECOND // 2)
    assert world.call_admin(name, "leader_transfer", name=name) == {"leader": name}


def test_a_lease_ends_in_time_although_a_session_is_due_much_later() -> None:
    world = World(1)
    world.open_session(world.serve())
    assert execute_op(world, "n1", txn(("grant", 7, 5_000), leased_put(b"k", 7))).ok
    assert 4.98 < seconds_until_it_ends(world) < 5.2


@pytest.mark.parametrize("seed", seeds(2))
def test_a_restart_of_an_idle_cluster_does_not_start_the_ttl_again(seed: int) -> None:
    world = World(seed)
    holding(world, 30)
    world.run(20 * SECOND)
    for name in world.names:
        world.restart(name)
    world.run_until(world.is_serving)
    assert 9.9 < seconds_until_it_ends(world) < 11.3


def test_attack_03_a_tick_that_is_lost_with_its_leader_is_written_again() -> None:
    world = World(2)
    leader = holding(world, 5)
    world.run(4_800 * MS)
    world.partition(leader)
    world.run_until(lambda: world.leader() not in (None, leader))
    assert EntryKind.EXPIRE in [entry.kind for entry in world.nodes[leader].disk.entries.values()]
    lead_again(world, leader)
    assert 2.9 < seconds_until_it_ends(world) < 3.3


def test_attack_04_a_stale_leader_ends_no_renewed_lease() -> None:
    """Its clock has also run ahead of the log. That time is void when it leads again."""
    world = World(3)
    leader = holding(world, 8)
    world.peer_filter = lambda sender, _to, msg: sender != leader or type(msg) is not AppendEntries
    world.run(9 * SECOND)
    assert EntryKind.EXPIRE in [entry.kind for entry in world.nodes[leader].disk.entries.values()]
    world.partition(leader)
    world.run_until(lambda: world.leader() not in (None, leader))
    world.peer_filter, sent_us = accept_all, world.now_us
    assert execute_op(world, world.leader(), ("renew", 7)).result == 8_000
    lead_again(world, leader)
    seconds_until_it_ends(world)
    assert world.now_us - sent_us > 8 * SECOND


def test_attack_05_holders_get_time_after_renewals_were_refused() -> None:
    world = World(4, ["n1"])
    holding(world, 8)
    world.nodes["n1"].disk.pressure = 2
    world.run(15 * SECOND)
    assert execute_op(world, "n1", ("renew", 7)).code == "disk_low"
    world.nodes["n1"].disk.pressure = 0
    assert 2.8 < seconds_until_it_ends(world) < 5


def test_attack_05_a_full_gateway_takes_renewals() -> None:
    front = GatewayHarness()
    while not front.responses:
        front.send(*[("put", b"k", b"v")] * 1_000)
    assert front.codes() == ["busy"]
    front.send(("renew", 7), ("renew", 8))
    assert front.codes() == []


def test_renewals_take_four_entries_per_second() -> None:
    world = World(5, ["n1"])
    holding(world, 10)
    before = world.nodes["n1"].raft.commit_index
    asked = []
    for _ in range(100):
        asked.append(world.send("n1", ("renew", 7)))
        world.run(10 * MS)
    assert {world.wait_for_outcome(number).result for number in asked} == {10_000}
    assert world.nodes["n1"].raft.commit_index - before == 5


def test_attack_06_leases_that_end_at_once_take_several_entries() -> None:
    world = World(6, ["n1"])
    world.serve()
    execute_writes(world, "n1", [("grant", lease, 0) for lease in range(1, MAX_LEASES + 1)])
    assert execute_op(world, "n1", ("grant", MAX_LEASES + 1, 0)).code == "leases_full"
    node = world.nodes["n1"]
    world.run_until(lambda: not node.state.leases.by_id, 4 * SECOND)
    assert [entry.kind for entry in node.disk.entries.values()].count(EntryKind.EXPIRE) == 13


def test_attack_07_the_keys_of_a_lease_end_in_one_revision_and_in_order() -> None:
    world = World(7, ["n1"])
    keys = [b"%d" % number for number in range(4_095)]
    holding(world, 5)
    execute_writes(world, "n1", [leased_put(key, 7) for key in keys])
    assert execute_op(world, "n1", leased_put(b"one more", 7)).code == "leases_full"
    last = execute_op(world, "n1", leased_put(b"k", 7)).result
    told = world.wait_for_outcome(poll(world, "n1", revision=last + 1, limit=10_000))
    assert (event_keys(told), told.result[2:]) == ([*sorted(keys), b"k"], (last + 1, True))


def test_attack_24_a_plain_put_takes_the_key_from_its_lease_also_after_a_restart() -> None:
    replica = create_bootstrapped_replica()
    replica.request(("grant", 7, 2_000), *[leased_put(key, 7) for key in (b"a", b"b", b"c")])
    replica.put(b"a", b"plain")
    replica.state.commit()
    replica = replica.restart()
    replica.put(b"b", b"plain")
    replica.do("put", key=b"c", value=b"kept", keep_lease=True)
    replica.tick = 2_000
    replica.enter(EntryKind.EXPIRE)
    assert [replica.value(key) for key in (b"a", b"b", b"c")] == [b"plain", b"plain", None]


def test_a_snapshot_brings_the_leases_and_their_keys() -> None:
    world = World(8, retention=SHORT_LOG)
    leader = holding(world, 15)
    lagging = pick_follower(world)
    world.partition(lagging)
    put_values(world, leader, 30)
    world.run(3 * SECOND)
    world.heal()
    world.run_until(lambda: world.nodes[lagging].state.meta().snapshot_index)
    seconds_until_it_ends(world)
    check_convergence(world)
    assert world.get(lagging, b"k").item is None


def test_attack_27_after_a_restore_no_lease_ends_before_it_can_be_renewed() -> None:
    old = World(9)
    world = World(10)
    holding(old, 10)
    old.run(8 * SECOND)
    backup = take_backup(old, lambda _part: "n1")
    for name in world.names:
        restore_node(world, name, backup)
    world.start("n1", "n2")
    world.run(20 * SECOND)
    world.start("n3")
    world.run_until(world.is_serving)
    assert execute_op(world, "n1", ("renew", 8)).ok
    assert 9.8 < seconds_until_it_ends(world) < 10.2
