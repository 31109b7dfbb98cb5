"""What a node tells its log and its clients about whether it serves."""

from dkv.limits import MS, SECOND
from dkv.messages.messages import PreVoteResponse
from tests.support.simulator.world import World, accept_all


def lines(world: World, name: str, reason: str) -> list[str]:
    return [say.message for say in world.nodes[name].log_lines if say.reason == reason]


def test_one_node_of_three_logs_which_members_it_misses_and_not_that_it_serves() -> None:
    world = World(seed=3)
    world.serve()
    world.run(5 * SECOND)  # until the disks of all nodes have the opening of the cluster
    for name in world.names:
        world.crash(name)
    for node in world.nodes.values():
        node.log_lines.clear()
    world.restart("n1")
    world.run(60 * SECOND)
    assert lines(world, "n1", "open") == []
    waiting = lines(world, "n1", "waiting")
    assert 3 <= len(waiting) <= 5, "again and again, at growing intervals"
    assert all("it knows no leader and hears nothing of n2, n3" in words for words in waiting)
    world.restart("n2")
    world.run_until(world.is_serving)
    world.run(SECOND)
    assert lines(world, "n1", "open") == ["the cluster serves clients"]
    world.run(60 * SECOND)
    assert len(lines(world, "n1", "waiting")) <= len(waiting) + 1


def test_a_change_of_leader_is_not_logged_as_an_interruption() -> None:
    world = World(seed=4)
    leader = world.serve()
    world.run(SECOND)
    world.crash(leader)
    world.run(10 * SECOND)
    for name in world.running():
        assert lines(world, name, "open") == ["the cluster serves clients"]
        assert lines(world, name, "waiting") == []


def test_a_node_that_has_started_and_found_no_leader_sends_clients_to_another_at_once() -> None:
    world = World(seed=5)
    leader = world.serve()
    assert world.put(leader, b"k", b"v").ok
    world.run(5 * SECOND)
    late = next(name for name in world.names if name != leader)
    world.partition(late)
    world.restart(late)
    world.run(100 * MS)
    for op, values in (("put", {"key": b"k", "value": b"w"}), ("get", {"key": b"k"})):
        told = world.wait_for_outcome(world.submit(late, op, **values), 10 * MS)
        assert (told.code, told.applied, told.error["retry"]) == ("not_ready", "no", "other")
    assert world.get(late, b"k", serializable=True).item.value == b"v"
    world.heal()
    world.run_until(world.is_serving)
    assert world.put(late, b"k", b"w").ok


def test_a_node_that_has_served_keeps_a_write_until_the_election_has_ended() -> None:
    world = World(seed=6)
    leader = world.serve()
    other = next(name for name in world.names if name != leader)
    world.peer_filter = lambda _a, _b, msg: not isinstance(msg, PreVoteResponse)
    world.crash(leader)
    world.run_until(lambda: world.nodes[other].raft.role.leader is None)
    world.run(MS)
    asked = world.submit(other, "put", key=b"k", value=b"v")
    world.run(100 * MS)
    world.peer_filter = accept_all
    assert world.wait_for_outcome(asked).ok
