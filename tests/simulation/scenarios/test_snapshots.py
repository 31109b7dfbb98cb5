"""A member that needs entries which the leader has deleted gets the state, and continues from
there.

Chunks are small here, so that few values need many of them.
"""

import pytest

from dkv.kv.steps import StepSizes
from dkv.limits import MS, SECOND
from dkv.messages.address import Local
from dkv.messages.codec import decode_frame
from dkv.messages.messages import AppendEntries, Chunk
from tests.simulation.scenarios.helpers import SHORT_LOG, check_convergence, put_values
from tests.support.seeds import seeds
from tests.support.simulator.plans import update_plan
from tests.support.simulator.world import World, accept_all
from tests.support.stores import FaultInjector

SMALL = StepSizes(chunk_bytes=200, staged_bytes=500)


def left_behind(world: World, values: int = 30) -> tuple[str, str]:
    """Return the leader, and a follower whose next entry is no longer in any log."""
    leader = world.serve()
    lagging = next(n for n in world.names if n != leader)
    assert world.put(leader, b"before", b"").ok
    world.run(SECOND)
    world.partition(lagging)
    put_values(world, leader, values)
    world.run(3 * SECOND)
    assert is_behind(world, leader, lagging)
    return leader, lagging


def is_behind(world: World, leader: str, lagging: str) -> bool:
    base = world.nodes[leader].raft.tail.base.index
    return bool(base > world.nodes[lagging].raft.tail.last.index)


def installs(world: World, name: str) -> int:
    return int(world.nodes[name].raft.counters.get("snapshots_installed"))


def begins(world: World, lagging: str, chunks: int) -> None:
    """Run until the node has received this many chunks, but not the last."""
    world.heal()
    machine = world.nodes[lagging].actors.machine  # type: ignore[union-attr]
    seen: list[Chunk] = []

    def count(_name: str, _actor: object, msg: object) -> bool:
        if isinstance(msg, Chunk):
            seen.append(msg)
        return True

    world.message_filter = count
    world.run_until(lambda: len(seen) >= chunks)
    world.message_filter = accept_all
    assert machine._receiver.store is not None


def chunks_from_now(world: World) -> list[int]:
    """Return a list that will get the row of every chunk: the one after which it continues."""
    rows: list[int] = []

    def look(_sender: str, _receiver: str, msg: object) -> bool:
        if isinstance(msg, Chunk):
            rows.append(msg.version_id)
        return True

    world.peer_filter = look
    return rows


@pytest.mark.parametrize("seed", seeds(6))
def test_a_member_without_its_next_entry_gets_a_snapshot_and_returns_to_replication(
    seed: int,
) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL)
    _leader, lagging = left_behind(world)
    world.heal()
    check_convergence(world)
    world.run(5 * SECOND)
    assert installs(world, lagging) == 1
    world.restart(lagging)
    check_convergence(world)
    assert installs(world, lagging) == 0


@pytest.mark.parametrize("seed", seeds(6))
def test_another_sender_continues_where_the_first_one_was_killed(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL)
    leader, lagging = left_behind(world)
    begins(world, lagging, 5)
    row = world.nodes[lagging].actors.machine._receiver.last_id  # type: ignore[union-attr]
    world.crash(leader)
    asked = chunks_from_now(world)
    world.run_until(lambda: installs(world, lagging) == 1)
    assert asked[0] >= row > 0
    world.peer_filter = accept_all
    world.start(leader)
    check_convergence(world)


@pytest.mark.parametrize("seed", seeds(6))
def test_a_receiver_that_was_killed_continues_after_the_rows_on_its_disk(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL)
    _leader, lagging = left_behind(world, 60)
    begins(world, lagging, 10)
    world.restart(lagging)
    asked = chunks_from_now(world)
    world.run_until(lambda: installs(world, lagging) == 1)
    assert asked[0] > 0
    world.peer_filter = accept_all
    check_convergence(world)


@pytest.mark.parametrize("seed", seeds(6))
def test_the_sender_accepts_writes_and_trims_its_log_meanwhile(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL)
    leader, lagging = left_behind(world)
    begins(world, lagging, 3)
    base = world.nodes[leader].raft.tail.base.index
    put_values(world, leader, 60)
    world.run(2 * SECOND)
    assert world.nodes[leader].raft.tail.base.index > base
    check_convergence(world)
    assert installs(world, lagging) >= 1


@pytest.mark.parametrize("seed", seeds(6))
def test_lost_duplicated_and_late_chunks_do_no_harm(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL)
    _leader, lagging = left_behind(world)
    world.loss = 0.2
    world.duplication = 0.5
    world.delay_us = (30, 20_000)
    world.heal()
    world.run_until(lambda: installs(world, lagging) == 1, 60 * SECOND)
    world.loss = world.duplication = 0.0
    check_convergence(world)


def test_a_late_snapshot_does_not_replace_newer_state() -> None:
    world = World(1, retention=SHORT_LOG, sizes=SMALL)
    leader, lagging = left_behind(world)
    world.peer_filter = lambda _a, _b, x: not (isinstance(x, Chunk) and x.meta and not x.has_more)
    world.heal()
    world.run_until(lambda: bool(world.held_frames))
    late = [*world.held_frames]
    world.peer_filter = accept_all
    world.run_until(lambda: installs(world, lagging) == 1)
    check_convergence(world)
    world.held_frames = late
    world.release_held_frames()
    applied = world.nodes[lagging].state.applied_index
    world.run(SECOND)
    assert installs(world, lagging) == 1
    assert world.nodes[lagging].state.applied_index >= applied
    check_convergence(world)
    assert world.leader() == leader


@pytest.mark.parametrize("seed", seeds(3))
def test_two_members_get_snapshots_at_the_same_time(seed: int) -> None:
    world = World(seed, ("n1", "n2", "n3", "n4", "n5"), retention=SHORT_LOG, sizes=SMALL)
    leader = world.serve()
    lagging = [n for n in world.names if n != leader][:2]
    for _ in range(5):
        assert world.call(leader, "open_session").ok
    world.run(SECOND)
    world.partition(*lagging)
    put_values(world, leader, 40)
    world.run(3 * SECOND)
    world.heal()
    check_convergence(world)
    assert [installs(world, name) for name in lagging] == [1, 1]


@pytest.mark.parametrize("seed", seeds(4))
def test_a_receiver_answers_retries_from_the_sessions_in_the_snapshot(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL)
    leader = world.serve()
    lagging = next(n for n in world.names if n != leader)
    world.run(SECOND)
    world.partition(lagging)
    session = world.open_session(leader)
    place = {"session": session, "first": 1, "lowest": 1}
    first = world.put(leader, b"once", b"1", **place)
    assert first.ok
    put_values(world, leader, 30)
    world.run(3 * SECOND)
    world.heal()
    world.run_until(lambda: installs(world, lagging) == 1)
    again = world.put(lagging, b"once", b"1", **place)
    assert again.result == first.result
    assert world.get(lagging, b"once").item.version == 1
    check_convergence(world)


@pytest.mark.parametrize("seed", seeds(4))
def test_a_receivers_own_proposal_is_answered_although_it_never_applied_the_entry(
    seed: int,
) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL)
    leader = world.serve()
    lagging = next(n for n in world.names if n != leader)
    session = world.open_session(lagging)
    world.run(SECOND)
    world.peer_filter = lambda _a, to, x: not (to == lagging and isinstance(x, AppendEntries))
    place = {"session": session, "first": 1, "lowest": 1, "ttl_ms": 60_000}
    asked = world.submit(lagging, "put", place, key=b"once", value=b"1")
    put_values(world, leader, 40)
    world.run(3 * SECOND)
    assert world.get_outcome(asked) is None
    world.peer_filter = accept_all
    world.held_frames.clear()
    world.run_until(lambda: installs(world, lagging) == 1)
    assert world.wait_for_outcome(
        asked, 300 * MS
    ).ok  # long before the gateway would propose it again
    assert world.get(lagging, b"once").item.version == 1
    check_convergence(world)


# == a crash at every point ======================================================================
def run_story(fuse: FaultInjector) -> list[str]:
    """Receive and install a snapshot with a fuse in the receiver's disk. Returns the disk's
    steps."""
    world = World(5, retention=SHORT_LOG, sizes=SMALL)
    leader, lagging = left_behind(world, 12)
    world.nodes[lagging].disk.injector = fuse
    world.heal()
    node = world.nodes[lagging]
    world.run_until(lambda: node.actors is None or installs(world, lagging) == 1)
    world.run(300 * MS)
    steps = [*fuse.steps]
    world.restart(lagging)
    assert node.exit_error is None, node.exit_error
    check_convergence(world)
    assert world.leader() == leader
    return steps


@pytest.fixture(scope="module")
def steps() -> list[str]:
    return run_story(FaultInjector())


def test_the_install_has_every_kind_of_step(steps: list[str]) -> None:
    commit = len(steps) - 1 - steps[::-1].index("state.commit")
    assert {"state.add", "state.commit"} <= set(steps[:commit])
    assert {"log.keep", "log.replace", "log.commit"} <= set(steps)


@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
def test_a_power_cut_at_any_step_leaves_a_node_that_can_start(
    steps: list[str], after: bool
) -> None:
    for step in range(len(steps)):
        fuse = FaultInjector()
        fuse.crash_at = step
        fuse.crash_after = after
        assert run_story(fuse) == steps[: step + 1]


def test_a_member_logs_that_a_snapshot_fails_its_checks() -> None:
    world = World(1, retention=SHORT_LOG, sizes=SMALL)
    leader, lagging = left_behind(world)
    world.nodes[leader].state.id_sum += 1
    world.heal()
    world.run_until(
        lambda: "snapshot_damaged" in [x.reason for x in world.nodes[lagging].log_lines]
    )


def test_a_last_chunk_changes_nothing_if_the_log_has_brought_more() -> None:
    """While the last chunk was on its way, the receiver found a leader whose log still had its next
    entry. What it had received of the snapshot is still there, and the chunk fits."""
    world = World(3, retention=SHORT_LOG, sizes=SMALL)
    leader = world.serve()
    lagging, keeper = (n for n in world.names if n != leader)
    world.nodes[keeper].plan = update_plan(world.nodes[keeper].plan, retention=None)
    world.restart(keeper)
    world.run(SECOND)
    world.partition(lagging)
    put_values(world, leader, 30)
    world.run(3 * SECOND)
    world.peer_filter = lambda _a, _b, x: not (isinstance(x, Chunk) and x.meta)
    world.heal()
    world.run_until(lambda: bool(world.held_frames))
    _envelope, (chunk,) = decode_frame(world.held_frames[0][2])
    world.held_frames.clear()
    world.crash(leader)
    machine = world.nodes[lagging].actors.machine  # type: ignore[union-attr]
    world.run_until(lambda: world.leader() == keeper)
    assert world.put(keeper, b"newer", b"").ok
    world.run_until(lambda: world.get(lagging, b"newer", serializable=True).item)
    applied = world.nodes[lagging].state.applied_index
    assert machine._receiver.last_id == chunk.version_id
    world.deliver(lagging, Local.MACHINE, chunk)
    world.run(SECOND)
    assert world.nodes[lagging].state.applied_index >= applied
    assert installs(world, lagging) == 0
    world.peer_filter = accept_all
    world.start(leader)
    check_convergence(world)


@pytest.mark.parametrize("seed", seeds(3))
def test_a_snapshot_waits_for_disk_space_and_continues_after_its_last_row(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL)
    leader, lagging = left_behind(world)
    begins(world, lagging, 3)
    node = world.nodes[lagging]
    node.disk.pressure = 1
    world.run(SECOND)
    held = node.actors.machine._receiver.last_id
    assert held > 0
    world.run(5 * SECOND)
    assert node.actors.machine._receiver.last_id == held
    assert node.actors.machine._receiver.waits_for_space
    assert world.put(leader, b"meanwhile", b"").ok
    assert installs(world, lagging) == 0
    rows = chunks_from_now(world)
    node.disk.pressure = 0
    world.run_until(lambda: installs(world, lagging) > 0)
    assert min(rows) == held  # nothing is sent twice
    check_convergence(world)


def test_a_snapshot_does_not_begin_on_a_full_disk() -> None:
    world = World(1, retention=SHORT_LOG, sizes=SMALL)
    _leader, lagging = left_behind(world)
    node = world.nodes[lagging]
    node.disk.pressure = 1
    world.heal()
    world.run(3 * SECOND)
    assert node.actors.machine._receiver.last_id == 0
    assert node.exit_error is None
    assert [line.reason for line in node.log_lines].count("snapshot_waits") == 1
    node.disk.pressure = 0
    check_convergence(world)


def test_a_member_that_the_log_brings_up_to_date_no_longer_waits_for_room() -> None:
    world = World(3, retention=SHORT_LOG, sizes=SMALL)
    leader = world.serve()
    lagging, keeper = (n for n in world.names if n != leader)
    world.nodes[keeper].plan = update_plan(world.nodes[keeper].plan, retention=None)
    world.restart(keeper)
    world.run(SECOND)
    world.partition(lagging)
    put_values(world, leader, 30)
    world.run(3 * SECOND)
    world.nodes[lagging].disk.pressure = 1
    world.heal()
    world.run(SECOND)
    assert world.call(lagging, "status").result["machine"]["waiting_for_space"]
    world.crash(leader)
    world.run_until(lambda: world.leader() == keeper)
    world.run(3 * SECOND)
    assert not world.call(lagging, "status").result["machine"]["waiting_for_space"]
