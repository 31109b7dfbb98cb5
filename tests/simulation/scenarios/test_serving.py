"""Tests how a node reports, in its log and to clients, whether it is ready to serve."""

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.messages.messages import PreVoteResponse
from tests.support.simulator.world import World, accept_all


def get_log_messages(world: World, name: str, reason: str) -> list[str]:
    return [line.message for line in world.nodes[name].log_lines if line.reason == reason]


@pytest.mark.ci
def test_node_without_quorum_logs_unreachable_members() -> None:
    world = World(seed=3)
    world.serve()
    world.run(5 * SECOND)  # Let all nodes persist that the cluster is bootstrapped.
    for name in world.names:
        world.crash(name)
    for node in world.nodes.values():
        node.log_lines.clear()
    world.restart("n1")
    world.run(60 * SECOND)
    assert get_log_messages(world, "n1", "ready") == []
    warnings = get_log_messages(world, "n1", "unavailable")
    assert 3 <= len(warnings) <= 5, "the warning must repeat with backoff"
    assert all("n1 has no leader (no contact with n2, n3)" in message for message in warnings)
    world.restart("n2")
    world.run_until(world.is_serving)
    world.run(SECOND)
    assert get_log_messages(world, "n1", "ready") == ["ready to serve client requests"]
    world.run(60 * SECOND)
    assert len(get_log_messages(world, "n1", "unavailable")) <= len(warnings) + 1


def test_change_of_leader_is_not_logged_as_interruption() -> None:
    world = World(seed=4)
    leader = world.serve()
    world.run(SECOND)
    world.crash(leader)
    world.run(10 * SECOND)
    for name in world.running():
        assert get_log_messages(world, name, "ready") == ["ready to serve client requests"]
        assert get_log_messages(world, name, "unavailable") == []


def test_starting_node_without_leader_redirects_clients_immediately() -> None:
    world = World(seed=5)
    leader = world.serve()
    assert world.put(leader, b"k", b"v").ok
    world.run(5 * SECOND)
    follower = next(name for name in world.names if name != leader)
    world.partition(follower)
    world.restart(follower)
    world.run(100 * MS)
    for op, values in (("put", {"key": b"k", "value": b"w"}), ("get", {"key": b"k"})):
        outcome = world.wait_for_outcome(world.submit(follower, op, **values), 10 * MS)
        assert outcome.code == "not_ready"
        assert outcome.applied == "no"
        # The retry hint "other" tells the client to try another node.
        assert outcome.error["retry"] == "other"
    assert world.get(follower, b"k", serializable=True).item.value == b"v"
    world.heal()
    world.run_until(world.is_serving)
    assert world.put(follower, b"k", b"w").ok


def test_serving_node_queues_write_during_election() -> None:
    world = World(seed=6)
    leader = world.serve()
    other = next(name for name in world.names if name != leader)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, PreVoteResponse)
    world.crash(leader)
    world.run_until(lambda: world.nodes[other].raft.role.leader is None)
    world.run(MS)
    request_id = world.submit(other, "put", key=b"k", value=b"v")
    world.run(100 * MS)
    world.peer_filter = accept_all
    assert world.wait_for_outcome(request_id).ok
