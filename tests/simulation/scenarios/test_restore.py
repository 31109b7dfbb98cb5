"""A cluster restored from a backup has the same keys, and never talks to the original cluster."""

from typing import Any

import pytest

from dkv.limits import SECOND
from dkv.release import FEATURE_LEVEL_3
from tests.simulation.scenarios.backups import restore_node, take_backup
from tests.simulation.scenarios.helpers import set_max_feature_level
from tests.support.simulator.world import World

NAMES = ("n1", "n2", "n3")


def filled(seed: int, keys: int = 30) -> World:
    world = World(seed)
    world.serve()
    for number in range(keys):
        node = world.names[number % 3]
        assert world.put(node, b"%d" % (number % 20), b"v%d" % number).ok
    assert world.call("n1", "delete", key=b"7").ok
    return world


def items(world: World, node: str) -> Any:
    return world.call(node, "list").result[0]


@pytest.mark.parametrize("seed", range(3))
def test_a_restored_cluster_has_keys_revisions_and_hash_of_the_backup(seed: int) -> None:
    world = filled(seed)
    named = world.call("n2", "hash").result
    expected = items(world, "n2")
    data = take_backup(world, lambda _: "n2")
    contents = {restore_node(world, name, data) for name in world.names}
    assert len(contents) == 1
    assert {c.header.index for c in contents} == {named[0]}
    world.reset_history()
    world.serve()
    for name in world.names:
        assert items(world, name) == expected
        assert world.call(name, "hash", index=named[0]).result == named
    before = contents.pop().header.revision
    assert world.put("n3", b"new", b"v").revision > before + 10**9
    for name in world.names:
        world.restart(name)
    world.run_until(world.is_serving)
    assert len(items(world, "n1")) == len(expected) + 1


@pytest.mark.parametrize("level", [None, FEATURE_LEVEL_3])
def test_restored_keys_whose_lease_is_not_in_the_backup_are_deleted(level: int | None) -> None:
    original = World(1, ["n1"])
    original.serve()
    for lease, key in ((7, b"orphan"), (8, b"leased")):
        original.outcomes("n1", ("grant", lease, 60_000), ("put", key, b"v", None, lease))
    original.nodes["n1"].state.leases.remove(7)
    world = World(2, ["n1"])
    assert restore_node(world, "n1", take_backup(original, lambda _: "n1")).orphans == (b"orphan",)
    set_max_feature_level(world, "n1", level)
    world.serve()
    assert not world.get("n1", b"orphan").item
    assert world.get("n1", b"leased").item


def test_grants_are_restored() -> None:
    world = filled(3, keys=1)
    assert world.call("n1", "access_require", on=True).ok
    expected = world.call("n1", "access").result
    data = take_backup(world, lambda _: "n1")
    for name in world.names:
        restore_node(world, name, data)
    world.reset_history()
    world.serve()
    world.restart("n2")
    world.run_until(world.is_serving)
    assert world.call("n2", "access").result == expected


def test_a_backup_continues_at_another_node_and_shows_its_first_moment() -> None:
    world = filled(4, keys=1_300)  # three parts
    expected = items(world, "n1")

    def trouble() -> None:
        if "n1" in world.running():
            world.crash("n1")
            world.run_until(lambda: world.is_serving("n2", "n3"))
        assert world.put("n2", b"meanwhile", b"v").ok

    data = take_backup(world, lambda part: ("n1", "n2", "n3", "n2", "n3")[part], trouble)
    for name in world.names:
        restore_node(world, name, data)
    world.reset_history()
    world.serve()
    assert items(world, "n2") == expected


def test_one_node_without_a_majority_gives_a_backup_of_its_state() -> None:
    world = filled(9)
    for _ in range(10):
        world.run(SECOND)
        assert world.put("n1", b"last", b"v").ok
    world.run(SECOND)
    for name in ("n2", "n3"):
        world.crash(name)
    world.run(5 * SECOND)
    assert world.get("n1", b"last").code == "no_leader"
    data = take_backup(world, lambda _: "n1", serializable=True)
    for name in world.names:
        contents = restore_node(world, name, data)
    world.reset_history()
    world.serve()
    assert world.get("n2", b"last").item.value == b"v"
    ticks = [world.nodes[name].raft.cluster_time_ms for name in world.names]
    assert min(ticks) >= contents.cluster_time_ms > 4_000  # cluster time does not go back


def test_a_restored_cluster_forms_when_all_members_have_voted() -> None:
    world = filled(5)
    data = take_backup(world, lambda _: "n1")
    for name in world.names:
        restore_node(world, name, data)
    world.reset_history()
    world.start("n1", "n2")
    world.run(10 * SECOND)
    assert world.invariants.leaders == {}
    assert world.get("n1", b"1").code == "forming"
    world.start("n3")
    world.run_until(world.is_serving)


@pytest.mark.parametrize("what", ["an old member", "an empty one", "another salt", "another file"])
def test_a_node_that_was_not_restored_from_the_same_backup_is_ignored(what: str) -> None:
    world = filled(6)
    data = take_backup(world, lambda _: "n1")
    assert world.put("n1", b"later", b"v").ok
    other = take_backup(world, lambda _: "n1")
    old = world.nodes["n3"].disk
    for name in world.names:
        restore_node(world, name, data)
    match what:
        case "an old member":
            world.nodes["n3"].disk = old
        case "an empty one":
            world.wipe("n3")
        case "another salt":
            restore_node(world, "n3", data, b"t" * 16)
        case "another file":
            restore_node(world, "n3", other)
    world.reset_history()
    world.invariants.tampered_nodes.add("n3")  # it has another history
    world.start()
    world.run(10 * SECOND)
    assert world.invariants.leaders == {}
    said = [s.message for s in world.nodes["n1"].log_lines if s.reason == "misfit"]
    assert any("n3 belongs to another cluster" in x and "restored from a backup" in x for x in said)
    assert all(node.exit_error is None for node in world.nodes.values())
    restore_node(world, "n3", data)
    world.reset_history()
    world.start("n3")
    world.run_until(world.is_serving)
    assert not world.get("n3", b"later").item


def test_a_member_of_the_original_cluster_disturbs_no_restored_cluster() -> None:
    world = filled(7)
    data = take_backup(world, lambda _: "n1")
    old = world.nodes["n3"].disk
    for name in world.names:
        restore_node(world, name, data)
    world.reset_history()
    world.serve()
    world.crash("n3")
    world.run_until(lambda: world.is_serving("n1", "n2"))
    terms = [world.nodes[n].raft.term for n in ("n1", "n2")]
    mine = world.nodes["n3"].disk
    world.nodes["n3"].disk = old
    old.hard_state = old.hard_state._replace(term=old.hard_state.term + 90)  # type: ignore[union-attr]
    world.invariants.tampered_nodes.add("n3")
    world.start("n3")
    world.run(5 * SECOND)
    assert [world.nodes[n].raft.term for n in ("n1", "n2")] == terms
    assert world.nodes["n1"].actors.consensus.counters.get("peer_of_another_cluster")  # type: ignore[union-attr]
    assert world.put("n1", b"k", b"v").ok
    world.crash("n3")
    world.nodes["n3"].disk = mine
    world.start("n3")
    world.run_until(world.is_serving)


def test_sessions_of_the_original_cluster_are_lost_and_their_numbers_not_reused() -> None:
    world = filled(8)
    session = world.open_session("n1")
    header = {"session": session, "first": 1, "lowest": 1}
    assert world.call("n1", "put", header, key=b"once", value=b"v").ok
    data = take_backup(world, lambda _: "n1")
    for name in world.names:
        contents = restore_node(world, name, data)
    assert contents.header.sessions == 1
    world.reset_history()
    world.serve()
    again = world.call("n2", "put", header, key=b"once", value=b"v")
    assert again.code == "session_lost"
    assert world.get("n2", b"once").item.version == 1
    fresh = world.open_session("n2")
    assert abs(fresh - session) > 2**32
    assert fresh > 2**32
