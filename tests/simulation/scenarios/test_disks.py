"""Tests disks that fail, stall or fill up, on one node or on all nodes."""

import pytest

from dkv._errors import ExitCode, FatalError
from dkv._limits import MIB, MS, SECOND
from dkv_actors.core.messages.entries import WINDOW_BYTES
from dkv_actors.core.messages.messages import MAX_APPEND_BYTES, DiskPressure
from tests.support.protocol.requests import session_header
from tests.support.protocol.results import parse_list
from tests.support.seeds import seeds
from tests.support.simulator.world import World

LOW = DiskPressure.LOW  # Little free space is left.
CRITICAL = DiskPressure.CRITICAL  # The disk is practically full.


def fail_next(world: World, name: str, kind: str) -> None:
    """Make the node's next disk operation of this kind fail."""
    world.nodes[name].disk.injector.fail_next = kind


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["state.add", "state.commit", "log.replace", "log.commit"])
@pytest.mark.parametrize("victim", ["the leader", "a follower"])
def test_failed_disk_write_exits_node_without_data_loss(kind: str, victim: str) -> None:
    """A failed INSERT rolls back the whole open transaction, so the node must not continue."""
    world = World(seed=1)
    leader = world.serve()
    name = (
        leader if victim == "the leader" else next(name for name in world.names if name != leader)
    )
    for number in range(10):  # These writes stay in state.db's open transaction.
        assert world.put(leader, b"%d" % number, b"").ok
    world.run(world.timing.append_delay_us_max)  # Followers apply them in a batch.
    # The simulated disk has undo records only for uncommitted writes, so the transaction is open.
    assert world.nodes[name].disk.state_undo
    fail_next(world, name, kind)
    other = next(n for n in world.names if n not in (leader, name))
    world.submit(other, "put", key=b"unlucky", value=b"")
    world.run_until(lambda: world.nodes[name].exit_error is not None)
    error = world.nodes[name].exit_error
    assert isinstance(error, FatalError)
    assert (error.exit_code, kind in str(error)) == (ExitCode.DISK_UNWRITABLE, True)
    world.run_until(world.is_serving)
    assert world.put(other, b"meanwhile", b"").ok
    world.start(name)
    world.run_until(world.is_serving)
    for key in (b"0", b"9", b"meanwhile"):
        assert world.get(name, key).item
    world.run(SECOND)
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1


def set_disk_pressure(world: World, level: DiskPressure, *names: str) -> None:
    for name in names or world.names:
        world.nodes[name].disk.pressure = level


def test_low_disks_reject_only_writes_that_need_space() -> None:
    world = World(seed=2)
    leader = world.serve()
    session = world.open_session(leader)
    for key in (b"a", b"b", b"c"):
        assert world.put(leader, key, b"v").ok
    set_disk_pressure(world, LOW)
    # Writing to the log triggers a check of the free space.
    assert world.call(leader, "keep_alive", session=session).ok
    world.run(SECOND)
    for name in world.names:
        session_fields = session_header(session)
        for header in ({}, session_fields):
            rejection = world.put(name, b"more", b"v", **header)
            assert (rejection.code, rejection.applied) == ("disk_low", "no")
        # Clients send deletes within a session, so opening one must work despite the low space.
        assert world.call(name, "open_session").ok
        assert world.get(name, b"a").item.value == b"v"
        assert parse_list(world.call(name, "list")).key_count >= 1
        assert world.call(name, "keep_alive", session=session).ok
    assert world.call("n1", "delete", key=b"a").result > 0
    assert world.call("n2", "delete_range", start=b"b", end=b"c").result == (1, False)
    world.crash(leader)  # A new leader must still be able to append its no-op entry.
    world.run_until(world.is_serving)
    follower = next(name for name in world.running() if name != world.leader())
    assert world.call(follower, "delete", key=b"c").ok
    set_disk_pressure(world, DiskPressure.NONE)
    world.start(leader)
    world.run_until(world.is_serving)
    world.run(3 * SECOND)  # The nodes must notice the free space without any request.
    for name in world.names:
        assert world.put(name, b"more", b"v").ok
    assert not any(node.exit_error for node in world.nodes.values())


def test_full_disks_reject_all_writes_but_serve_reads() -> None:
    world = World(seed=3)
    leader = world.serve()
    assert world.put(leader, b"k", b"v").ok
    set_disk_pressure(world, CRITICAL)
    assert world.call(leader, "delete", key=b"nothing").ok
    world.run(SECOND)
    last = world.nodes[leader].raft.log.last.index
    for name in world.names:
        put = world.submit(name, "put", key=b"k", value=b"w")
        delete = world.submit(name, "delete", key=b"k")
        for rejection in map(world.wait_for_outcome, (put, delete)):
            assert (rejection.code, rejection.applied) == ("disk_low", "no")
        assert world.get(name, b"k").item.value == b"v"
    assert world.nodes[leader].raft.log.last.index == last
    set_disk_pressure(world, DiskPressure.NONE)
    world.run(3 * SECOND)
    assert world.put("n1", b"k", b"w").ok


@pytest.mark.parametrize("level", [LOW, CRITICAL])
def test_leader_low_on_space_transfers_leadership(level: DiskPressure) -> None:
    world = World(seed=5)
    leader = world.serve()
    set_disk_pressure(world, level, leader)
    # Writing to the log triggers a check of the free space.
    assert world.put(leader, b"k", b"v").ok
    world.run(3 * SECOND)
    assert world.leader() not in (None, leader)
    for name in world.names:
        if (name, level) != (leader, CRITICAL):
            assert world.put(name, b"k", b"v").ok
            continue
        # The full node cannot append entries, so it cannot serve linearizable reads either.
        for rejection in (world.put(name, b"k", b"v"), world.get(name, b"k")):
            assert (rejection.code, rejection.applied) == ("disk_low", "no")
    assert world.nodes[leader].raft.counters.get("transfers_disk_pressure") == 1


def test_leader_without_space_stays_if_no_majority_has_space() -> None:
    world = World(seed=5)
    leader = world.serve()
    other = next(name for name in world.names if name != leader)
    set_disk_pressure(world, LOW, leader, other)
    assert world.put(leader, b"k", b"v").ok
    term = world.nodes[leader].raft.term
    world.run(3 * SECOND)
    assert (world.leader(), world.nodes[leader].raft.term) == (leader, term)


def test_one_full_disk_of_three_does_not_stop_others() -> None:
    world = World(seed=4)
    leader = world.serve()
    follower = next(name for name in world.names if name != leader)
    set_disk_pressure(world, CRITICAL, follower)
    for number in range(20):
        assert world.put(leader, b"%d" % number, b"").ok
    world.run(SECOND)
    assert world.nodes[follower].raft.log.last.index < world.nodes[leader].raft.log.last.index
    rejection = world.put(follower, b"through it", b"")
    assert (rejection.code, rejection.applied) == ("disk_low", "no")
    set_disk_pressure(world, DiskPressure.NONE)
    world.run(3 * SECOND)
    commit_index = world.nodes[leader].raft.commit_index
    world.run_until(lambda: world.nodes[follower].state.applied_index >= commit_index)


@pytest.mark.parametrize("seed", seeds(3))
def test_leader_with_stalled_disk_is_replaced(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    # `sync_us` is the minimum and maximum duration of an fsync.
    world.nodes[leader].sync_us = (8 * SECOND, 9 * SECOND)
    other = next(name for name in world.names if name != leader)
    assert world.put(other, b"k", b"v").ok  # A majority of the disks works.
    world.submit(other, "put", key=b"k", value=b"w")
    world.run_until(lambda: world.leader() not in (None, leader))
    world.run_until(lambda: world.is_serving(other))
    assert world.put(other, b"k", b"x").ok
    assert "disk_stalled" in [line.reason for line in world.nodes[leader].log_lines]


def start_with_fast_disks(seed: int) -> tuple[World, str, str]:
    """Return a cluster whose nodes fsync on the event loop, its leader and a follower."""
    world = World(seed)
    for node in world.nodes.values():
        node.sync_us = (200, 500)
        node.syncs_inline = True
    leader = world.serve()
    for _ in range(10):
        assert world.put(leader, b"k", b"old").ok
    return world, leader, next(name for name in world.names if name != leader)


@pytest.mark.parametrize("seed", seeds(3))
def test_leader_stalled_in_fsync_serves_no_stale_read(seed: int) -> None:
    world, leader, other = start_with_fast_disks(seed)
    # `stall_us` prolongs only the next fsync.
    world.nodes[leader].stall_us = 5 * SECOND
    world.submit(leader, "put", key=b"stalls", value=b"")
    world.run_until(lambda: world.leader() != leader and world.is_serving(other))
    # The stalled node has not noticed the election.
    assert world.nodes[leader].is_leader
    assert world.put(other, b"k", b"new").ok
    request_id = world.submit(leader, "get", key=b"k")
    reply = world.wait_for_outcome(request_id)
    assert not reply.ok or reply.result == world.get(other, b"k").result
    world.run_until(world.is_serving)


@pytest.mark.ci
def test_repeated_disk_stalls_block_event_loop_only_once() -> None:
    world, leader, _other = start_with_fast_disks(1)
    for earlier_stalls in range(3):
        world.nodes[leader].stall_us = 200 * MS
        world.submit(leader, "put", key=b"stalls", value=b"")
        world.run(5 * MS)
        start_us = world.now_us
        assert world.call(leader, "status").ok
        assert world.now_us - start_us < 5 * MS or not earlier_stalls
        world.run(200 * MS)
        for _ in range(40):  # Bring the average fsync time back down.
            assert world.put(leader, b"k", b"quick").ok


def test_reads_do_not_wait_for_disk_that_has_become_slow() -> None:
    world, leader, _other = start_with_fast_disks(1)
    for node in world.nodes.values():
        node.sync_us = (10 * MS, 10 * MS)
    assert world.put(leader, b"k", b"the first slow sync").ok
    for _ in range(20):
        world.run(20 * MS)
        world.submit(leader, "put", key=b"other", value=b"")
        world.run(1 * MS)
        start_us = world.now_us
        assert world.get(leader, b"k").item
        assert world.now_us - start_us < 5 * MS


def test_retained_log_is_bounded_and_shrinks_on_low_disk() -> None:
    world = World(seed=1, names=["n1"], traced=False)
    world.serve()
    disk = world.nodes["n1"].disk
    # A node retains at most WINDOW_BYTES of entries that it no longer needs. When space is low, it
    # retains only as much as fits in one AppendEntries message.
    for _ in range(WINDOW_BYTES // MIB + 6):
        assert world.put("n1", b"k", bytes(MIB)).ok
    for level, max_bytes in ((DiskPressure.NONE, WINDOW_BYTES), (LOW, MAX_APPEND_BYTES)):
        set_disk_pressure(world, level)
        assert world.call("n1", "delete", key=b"k").ok
        world.run(5 * SECOND)
        log_bytes = sum(len(entry.payload) for entry in disk.entries.values())
        assert max_bytes - 2 * MIB < log_bytes <= max_bytes
