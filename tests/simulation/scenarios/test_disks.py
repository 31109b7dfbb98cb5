"""Disks that fail or are full: for one statement, on one node, on all nodes."""

import pytest

from dkv.errors import ExitCode, FatalError
from dkv.limits import MIB, MS, SECOND
from dkv.messages.entries import WINDOW_BYTES
from dkv.messages.messages import MAX_APPEND_BYTES
from tests.support.seeds import seeds
from tests.support.simulator.world import World

LOW = 1
CRITICAL = 2


def fail_next(world: World, name: str, what: str) -> None:
    """Let the next step of this kind fail, whatever steps come before it."""
    world.nodes[name].disk.injector.fail_next = what


@pytest.mark.parametrize("what", ["state.add", "state.commit", "log.replace", "log.commit"])
@pytest.mark.parametrize("victim", ["the leader", "a follower"])
def test_a_failing_statement_ends_the_node_and_loses_nothing(what: str, victim: str) -> None:
    """A failed INSERT rolls back the whole open transaction, so the node must not continue."""
    world = World(seed=1)
    leader = world.serve()
    name = leader if victim == "the leader" else next(n for n in world.names if n != leader)
    for number in range(10):  # in the lazy transaction, not committed
        assert world.put(leader, b"%d" % number, b"").ok
    assert world.nodes[name].disk.state_undo
    fail_next(world, name, what)
    other = next(n for n in world.names if n not in (leader, name))
    world.submit(other, "put", key=b"unlucky", value=b"")
    world.run_until(lambda: world.nodes[name].exit_error is not None)
    fault = world.nodes[name].exit_error
    assert isinstance(fault, FatalError)
    assert (fault.exit_code, what in str(fault)) == (ExitCode.DISK_UNWRITABLE, True)
    world.run_until(world.is_serving)
    assert world.put(other, b"meanwhile", b"").ok
    world.start(name)
    world.run_until(world.is_serving)
    for key in (b"0", b"9", b"meanwhile"):
        assert world.get(name, key).item
    world.run(SECOND)
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1


def fill(world: World, level: int, *names: str) -> None:
    for name in names or world.names:
        world.nodes[name].disk.pressure = level


def test_a_cluster_with_low_disks_refuses_only_writes_that_need_space() -> None:
    world = World(seed=2)
    leader = world.serve()
    session = world.open_session(leader)
    for key in (b"a", b"b", b"c"):
        assert world.put(leader, key, b"v").ok
    fill(world, LOW)
    assert world.call(leader, "keep_alive", session=session).ok  # a Write checks the space
    world.run(SECOND)
    for name in world.names:
        place = {"session": session, "first": 1, "lowest": 1}
        for header in ({}, place):
            refused = world.put(name, b"more", b"v", **header)
            assert (refused.code, refused.applied) == ("disk_low", "no")
        assert world.call(name, "open_session").ok  # a client needs one to delete
        assert world.get(name, b"a").item.value == b"v"
        assert world.call(name, "list").result[1] >= 1
        assert world.call(name, "keep_alive", session=session).ok
    assert world.call("n1", "delete", key=b"a").result > 0
    assert world.call("n2", "delete_range", start=b"b", end=b"c").result == (1, False)
    world.crash(leader)  # a new leader's first entry is still written
    world.run_until(world.is_serving)
    follower = next(n for n in world.running() if n != world.leader())
    assert world.call(follower, "delete", key=b"c").ok
    fill(world, 0)
    world.start(leader)
    world.run_until(world.is_serving)
    world.run(3 * SECOND)  # without any request, the refusals end
    for name in world.names:
        assert world.put(name, b"more", b"v").ok
    assert not any(node.exit_error for node in world.nodes.values())


def test_a_cluster_with_critical_disks_refuses_all_writes_and_serves_reads() -> None:
    world = World(seed=3)
    leader = world.serve()
    assert world.put(leader, b"k", b"v").ok
    fill(world, CRITICAL)
    assert world.call(leader, "delete", key=b"nothing").ok
    world.run(SECOND)
    last = world.nodes[leader].raft.tail.last.index
    for name in world.names:
        put = world.submit(name, "put", key=b"k", value=b"w")
        delete = world.submit(name, "delete", key=b"k")
        for refused in map(world.wait_for_outcome, (put, delete)):
            assert (refused.code, refused.applied) == ("disk_low", "no")
        assert world.get(name, b"k").item.value == b"v"
    assert world.nodes[leader].raft.tail.last.index == last
    fill(world, 0)
    world.run(3 * SECOND)
    assert world.put("n1", b"k", b"w").ok


@pytest.mark.parametrize("level", [LOW, CRITICAL])
def test_a_leader_without_space_transfers_leadership_to_a_member_with_space(level: int) -> None:
    world = World(seed=5)
    leader = world.serve()
    fill(world, level, leader)
    assert world.put(leader, b"k", b"v").ok  # a Write checks the space
    world.run(3 * SECOND)
    assert world.leader() not in (None, leader)
    for name in world.names:
        if (name, level) != (leader, CRITICAL):
            assert world.put(name, b"k", b"v").ok
            continue
        for refused in (world.put(name, b"k", b"v"), world.get(name, b"k")):  # its log lags
            assert (refused.code, refused.applied) == ("disk_low", "no")
    assert world.nodes[leader].raft.counters.get("transfers_for_room") == 1


def test_a_leader_without_space_stays_if_no_majority_has_space() -> None:
    world = World(seed=5)
    leader = world.serve()
    other = next(n for n in world.names if n != leader)
    fill(world, LOW, leader, other)
    assert world.put(leader, b"k", b"v").ok
    term = world.nodes[leader].raft.term
    world.run(3 * SECOND)
    assert (world.leader(), world.nodes[leader].raft.term) == (leader, term)


def test_one_full_disk_of_three_does_not_stop_the_others() -> None:
    world = World(seed=4)
    leader = world.serve()
    follower = next(n for n in world.names if n != leader)
    fill(world, CRITICAL, follower)
    for number in range(20):
        assert world.put(leader, b"%d" % number, b"").ok
    world.run(SECOND)
    assert world.nodes[follower].raft.tail.last.index < world.nodes[leader].raft.tail.last.index
    refused = world.put(follower, b"through it", b"")
    assert (refused.code, refused.applied) == ("disk_low", "no")
    fill(world, 0)
    world.run(3 * SECOND)
    commit = world.nodes[leader].raft.commit_index
    world.run_until(lambda: world.nodes[follower].state.applied_index >= commit)


@pytest.mark.parametrize("seed", seeds(3))
def test_a_leader_with_a_stalled_disk_is_replaced(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    world.nodes[leader].sync_us = (8 * SECOND, 9 * SECOND)
    other = next(n for n in world.names if n != leader)
    assert world.put(other, b"k", b"v").ok  # a majority of the disks works
    world.submit(other, "put", key=b"k", value=b"w")
    world.run_until(lambda: world.leader() not in (None, leader))
    world.run_until(lambda: world.is_serving(other))
    assert world.put(other, b"k", b"x").ok
    assert "disk_stalled" in [line.reason for line in world.nodes[leader].log_lines]


def with_quick_disks(seed: int) -> tuple[World, str, str]:
    """Return a world whose nodes sync inline, its leader and a follower."""
    world = World(seed)
    for node in world.nodes.values():
        node.sync_us = (200, 500)
        node.syncs_inline = True
    leader = world.serve()
    for _ in range(10):
        assert world.put(leader, b"k", b"old").ok
    return world, leader, next(n for n in world.names if n != leader)


@pytest.mark.parametrize("seed", seeds(3))
def test_a_leader_that_stood_still_in_a_sync_answers_no_stale_read(seed: int) -> None:
    world, leader, other = with_quick_disks(seed)
    world.nodes[leader].stall_us = 5 * SECOND
    world.submit(leader, "put", key=b"stalls", value=b"")
    world.run_until(lambda: world.leader() != leader and world.is_serving(other))
    assert world.nodes[leader].is_leader  # it has had no turn since
    assert world.put(other, b"k", b"new").ok
    asked = world.submit(leader, "get", key=b"k")
    reply = world.wait_for_outcome(asked)
    assert not reply.ok or reply.result == world.get(other, b"k").result
    world.run_until(world.is_serving)


def test_a_disk_that_stalls_again_and_again_stops_its_node_only_once() -> None:
    world, leader, _other = with_quick_disks(1)
    for stalls in range(3):
        world.nodes[leader].stall_us = 200 * MS
        world.submit(leader, "put", key=b"stalls", value=b"")
        world.run(5 * MS)
        began_us = world.now_us
        assert world.call(leader, "status").ok
        assert world.now_us - began_us < 5 * MS or not stalls
        world.run(200 * MS)
        for _ in range(40):  # the average is low again after these
            assert world.put(leader, b"k", b"quick").ok


def test_reads_do_not_wait_for_a_disk_that_has_become_slow() -> None:
    world, leader, _other = with_quick_disks(1)
    for node in world.nodes.values():
        node.sync_us = (10 * MS, 10 * MS)
    assert world.put(leader, b"k", b"the first slow sync").ok
    for _ in range(20):
        world.run(20 * MS)
        world.submit(leader, "put", key=b"other", value=b"")
        world.run(1 * MS)
        began_us = world.now_us
        assert world.get(leader, b"k").item
        assert world.now_us - began_us < 5 * MS


def test_the_log_keeps_a_bounded_tail_and_a_shorter_one_on_a_low_disk() -> None:
    world = World(seed=1, names=["n1"], traced=False)
    world.serve()
    disk = world.nodes["n1"].disk
    for _ in range(WINDOW_BYTES // MIB + 6):
        assert world.put("n1", b"k", bytes(MIB)).ok
    for level, bytes_max in ((0, WINDOW_BYTES), (LOW, MAX_APPEND_BYTES)):
        fill(world, level)
        assert world.call("n1", "delete", key=b"k").ok
        world.run(5 * SECOND)
        kept = sum(len(entry.payload) for entry in disk.entries.values())
        assert bytes_max - 2 * MIB < kept <= bytes_max
