"""Tests clients that keep running while their cluster is wiped and recreated."""

import pytest

from dkv._limits import SECOND
from dkv._protocol.status import ClusterInfo
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.raft.settings import LogRetention
from tests.simulation.scenarios.recreated_cluster import (
    check_accepted,
    check_recreated_cluster,
    collect_follow_ups,
    create_world,
    fill,
    restart_all,
)
from tests.support.seeds import seeds
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.node_specs import update_spec


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(4))
def test_recreated_cluster_rejects_client_state_from_old_cluster(seed: int) -> None:
    check_recreated_cluster(seed)


@pytest.mark.parametrize("size", [1, 3])
def test_rolled_back_cluster_does_not_reuse_session_ids(size: int) -> None:
    world = create_world(1, *[CURRENT_RELEASE] * size)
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
        # The disks were replaced, so the simulator's invariant checks must forget the old log.
        world.reset_history()
        world.serve()
        assert [app.run(app.kv.add("n")) for app in (new, new, old)] == [1, 2, 3]


def test_cluster_id_is_empty_until_bootstrap() -> None:
    world = create_world(1, CURRENT_RELEASE, CURRENT_RELEASE, CURRENT_RELEASE)
    world.start("n1")
    assert ClusterInfo.from_wire(world.call("n1", "members").result).cluster_id == b""
    world.start("n2", "n3")
    world.run_until(world.is_serving)
    world.run(SECOND)
    assert ClusterInfo.from_wire(world.call("n1", "members").result).cluster_id


@pytest.mark.ci
def test_new_member_gets_cluster_id_from_snapshot() -> None:
    world = create_world(1, CURRENT_RELEASE)
    node = world.nodes["n1"]
    # With so short a log, n2 will need a snapshot.
    node.spec = update_spec(
        node.spec, retention=LogRetention(catch_up_entries=4, entries=8, step=4)
    )
    world.serve()
    fill(world)
    # These requests use sessions, cursors and page tokens, which are valid only in this cluster.
    cluster_bound_requests = collect_follow_ups(world)
    world.run(3 * SECOND)
    world.join("n2", "n1")
    world.run_until(lambda: world.nodes["n2"].state.meta().snapshot_index and world.is_serving())
    world.run(SECOND)
    check_accepted(world, "n2", cluster_bound_requests)
    assert (
        len(
            {
                ClusterInfo.from_wire(world.call(name, "members").result).cluster_id
                for name in world.names
            }
        )
        == 1
    )


def test_watch_survives_recreation_during_initial_list() -> None:
    world = create_world(1, CURRENT_RELEASE)
    world.serve()
    assert world.put("n1", b"old", b"v").ok
    with ClientProcess(world, "app") as app:
        retry_engine = app.engine.retries
        # With `initial`, a watch first lists the existing keys. Run until that list is in flight:
        # `_groups` holds the client's unanswered calls.
        first_event = app.start(app.kv.watch(prefix="", initial=True).next())
        world.run_until(
            lambda: any(group.calls[0].name == "list" for group in retry_engine._groups)
        )
        world.wipe("n1")
        world.reset_history()
        world.serve()
        assert app.run(first_event).kind == "progress"  # The new cluster has no keys.
