"""Actors affect each other only through messages.

`tests/system/node/test_actor_boundary.py` checks the wiring of a real node.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from dkv._limits import SECOND
from dkv._protocol import ops
from dkv.testing._node import MemoryNode
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import AdminResponse, JoinInfoChanged, PeerList
from tests.simulation.scenarios.secured_world import ROOT, WEB, SecuredWorld
from tests.support.actors.sharing import find_references, find_shared_state
from tests.support.simulator.world import World
from tests.support.stores import MemoryStateStore, MemoryStores, MemoryWatermarkStore, SimDisk

# These stand for the hardware. The stores refer to the simulator, which completes their commits.
DISK = (SimDisk, MemoryStores, MemoryStateStore, MemoryWatermarkStore)


def get_actors(world: World, name: str) -> dict[str, Any]:
    return {address.value: runner.actor for address, runner in world.nodes[name].runners.items()}


def test_actors_that_have_served_clients_share_nothing() -> None:
    world = SecuredWorld()
    world.revoke("eve")
    for name in world.names:
        assert world.call_as(WEB, name, "put", key=b"k", value=b"v").ok
        assert world.call_as(WEB, name, "get", key=b"k").ok
        assert world.call_as(WEB, name, "open_session").ok
        for op in ("status", "tail", "join_info", "member_list", "compact"):
            assert world.call_as(ROOT, name, op).ok
    world.restart(world.follower)
    world.run(SECOND)
    for name in world.names:
        assert find_references(get_actors(world, name), DISK) == []
        assert find_shared_state(get_actors(world, name), DISK) == []


def test_actors_of_a_memory_cluster_share_nothing() -> None:
    node = MemoryNode("token")
    node.write(ops.Put(b"k", b"v"))
    actors = {address.value: actor for address, actor in node._actors.items()}
    assert find_references(actors) == []
    assert find_shared_state(actors) == []


@pytest.mark.parametrize(
    "hide",
    [
        lambda target: target,
        lambda target: lambda: target,
        lambda target: lambda default=target: default,
        lambda target: target.__repr__,
        lambda target: partial(print, target),
        lambda target: PeerList((target,)),
    ],
    ids=["attribute", "closure", "default", "method", "partial", "message"],
)
def test_planted_sharing_is_found(hide: Callable[[Any], object]) -> None:
    world = World(1, ["n1"])
    world.start()
    actors = get_actors(world, "n1")
    actors["log"].planted = shared = dict[str, int]()
    actors["gateway"].planted = hide(shared)
    [paths] = find_shared_state(actors, DISK)
    assert paths.startswith("log.planted is gateway.planted")
    actors["gateway"].planted = hide(actors["consensus"])
    [path] = find_references(actors, DISK)
    assert path.startswith("gateway.planted")


def test_gateway_answers_join_info_before_consensus_has_had_a_turn() -> None:
    """A restarted member that claimed to be empty could make its peers adopt a restored state."""
    world = World(1)
    world.serve()
    world.restart("n1")
    world.nodes["n1"].runners[Local.CONSENSUS].busy_until = world.now_us + 60 * SECOND
    assert world.call("n1", "join_info").result["stage"] in ("member", "bootstrapped")


def test_gateway_knows_of_an_invitation_when_it_acknowledges_it() -> None:
    world = World(1)
    leader = world.serve()
    received: list[Any] = []

    def record(name: str, actor: Local, msg: Any) -> bool:
        if (name, actor) == (leader, Local.GATEWAY):
            received.append(msg)
        return True

    world.run(SECOND)
    world.message_filter = record
    assert world.call(leader, "member_add", name="n4", peer_address="n4:2380").ok
    kinds = [type(msg) for msg in received]
    assert kinds.index(JoinInfoChanged) < kinds.index(AdminResponse)
    assert list(world.call(leader, "join_info").result["invited"]) == ["n4"]
