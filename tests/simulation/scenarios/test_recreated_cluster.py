"""Clients keep running while their cluster is wiped and started again with the same settings."""

import pytest

from dkv.limits import SECOND, LogRetention
from dkv.release import CURRENT_RELEASE, Release
from tests.simulation.scenarios.recreated_cluster import (
    OLDER,
    check_accepted,
    check_recreated_cluster,
    fill,
    restart_all,
    what_clients_keep,
    world_of,
)
from tests.support.seeds import seeds
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.plans import update_plan


@pytest.mark.parametrize("seed", seeds(4))
def test_a_new_cluster_accepts_nothing_of_the_one_before_it(seed: int) -> None:
    check_recreated_cluster(seed)


@pytest.mark.parametrize(("founder", "size"), [(CURRENT_RELEASE, 1), (OLDER, 3)])
def test_copies_that_are_put_back_give_out_no_session_again(founder: Release, size: int) -> None:
    world = world_of(1, *[founder] * size)
    world.serve()
    restart_all(world, CURRENT_RELEASE)
    for name in world.names:
        world.stop(name)
    copies = {name: node.disk.copy() for name, node in world.nodes.items()}
    world.serve()
    with ClientProcess(world, "old") as old, ClientProcess(world, "new") as new:
        assert old.run(old.kv.add("n")) == 1
        for name, copy in copies.items():
            world.crash(name)
            world.nodes[name].disk = copy
        world.reset_history()
        world.serve()
        assert [app.run(app.kv.add("n")) for app in (new, new, old)] == [1, 2, 3]


def test_a_node_that_does_not_know_the_id_yet_tells_no_other_one() -> None:
    world = world_of(1, CURRENT_RELEASE, CURRENT_RELEASE, CURRENT_RELEASE)
    world.start("n1")
    assert world.call("n1", "members").result["cluster"] == b""
    world.start("n2", "n3")
    world.run_until(world.is_serving)
    world.run(SECOND)
    assert world.call("n1", "members").result["cluster"]


def test_a_snapshot_brings_the_nonce_to_a_new_member() -> None:
    world = world_of(1, CURRENT_RELEASE)
    node = world.nodes["n1"]
    node.plan = update_plan(node.plan, retention=LogRetention(tail=4, entries=8, step=4))
    world.serve()
    fill(world)
    kept = what_clients_keep(world)
    world.run(3 * SECOND)
    world.join("n2", "n1")
    world.run_until(lambda: world.nodes["n2"].state.meta().snapshot_index and world.is_serving())
    world.run(SECOND)
    check_accepted(world, "n2", kept)
    assert len({world.call(name, "members").result["cluster"] for name in world.names}) == 1


def test_a_mirror_outlives_a_cluster_that_ends_between_its_cursor_and_its_keys() -> None:
    world = world_of(1, CURRENT_RELEASE)
    world.serve()
    assert world.put("n1", b"old", b"v").ok
    with ClientProcess(world, "app") as app:
        core = app.engine.core
        first = app.start(app.kv.watch(prefix="", initial=True).next())
        world.run_until(lambda: any(group.calls[0].name == "list" for group in core._groups))
        world.wipe("n1")
        world.reset_history()
        world.serve()
        assert app.run(first).kind == "progress"  # the new cluster has no keys
