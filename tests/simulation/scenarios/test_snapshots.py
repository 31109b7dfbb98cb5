"""Tests snapshot transfer to members that need entries which the leader has already trimmed.

The chunk size is tiny, so that a few values need many chunks.
"""

import pytest

from dkv._limits import MS, SECOND
from dkv._protocol.status import NodeStatus
from dkv_actors.core.kv.compaction import compact, is_compaction_due
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.kv.steps import StepSizes
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.codec import decode_frame
from dkv_actors.core.messages.messages import (
    AppendEntries,
    Chunk,
    DiskPressure,
    InstallSnapshot,
    ReadChunk,
)
from dkv_actors.core.raft.progress import MAX_INFLIGHT_MESSAGES
from dkv_services.backup.download import SnapshotDownload
from tests.simulation.scenarios.backup_client import connect
from tests.simulation.scenarios.helpers import SHORT_LOG, check_convergence, is_purged, put_values
from tests.support.protocol.requests import session_header
from tests.support.seeds import seeds
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.randomized.checks.space import purge_delay_us
from tests.support.simulator.world import World, accept_all
from tests.support.stores import FaultInjector

# The receiver commits after every `staged_bytes` of a snapshot.
SMALL_CHUNKS = StepSizes(chunk_bytes=200, staged_bytes=500)


def start_with_lagging_follower(world: World, values: int = 30) -> tuple[str, str]:
    """Start the cluster, and return the leader and a partitioned follower that needs a snapshot."""
    leader = world.serve()
    lagging = next(name for name in world.names if name != leader)
    assert world.put(leader, b"before", b"").ok
    world.run(SECOND)
    world.partition(lagging)
    put_values(world, leader, values)
    world.run(3 * SECOND)
    world.run_until(lambda: needs_snapshot(world, leader, lagging))  # A slow sync delays that.
    return leader, lagging


def needs_snapshot(world: World, leader: str, lagging: str) -> bool:
    base = world.nodes[leader].raft.log.base.index
    return bool(base > world.nodes[lagging].raft.log.last.index)


def count_installs(world: World, name: str) -> int:
    return int(world.nodes[name].raft.counters.get("snapshots_installed"))


def start_transfer(world: World, lagging: str, chunks: int) -> None:
    """Heal the partition, and run until `chunks` chunks have arrived. Further ones are lost."""
    world.heal()
    machine = world.nodes[lagging].actors.state_machine
    received_chunks: list[Chunk] = []

    def record_chunk(_name: str, _actor: object, msg: object) -> bool:
        if isinstance(msg, Chunk):
            received_chunks.append(msg)
            return len(received_chunks) <= chunks
        return True

    world.message_filter = record_chunk
    world.run_until(lambda: len(received_chunks) >= chunks)
    world.run(10 * MS)
    world.message_filter = accept_all
    assert machine._receiver.store is not None


def start_storing(world: World, lagging: str) -> None:
    """Heal the partition, and run until a transfer has stored its first chunk. Others are lost."""
    world.heal()
    world.message_filter = lambda _name, _actor, msg: (
        not (isinstance(msg, Chunk) and msg.version_id)
    )
    receiver = world.nodes[lagging].actors.state_machine._receiver
    world.run_until(lambda: receiver.last_id > 0)
    world.run(10 * MS)
    world.message_filter = accept_all


def record_chunk_offsets(world: World) -> list[int]:
    """Return a list that collects the offset (a version id) of every chunk sent from now on."""
    offsets: list[int] = []

    def record_offset(_sender: str, _receiver: str, msg: object) -> bool:
        if isinstance(msg, Chunk):
            offsets.append(msg.version_id)
        return True

    world.peer_filter = record_offset
    return offsets


@pytest.mark.parametrize("seed", seeds(6))
def test_lagging_member_installs_snapshot_and_resumes_replication(
    seed: int,
) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    _leader, lagging = start_with_lagging_follower(world)
    world.heal()
    check_convergence(world)
    world.run(5 * SECOND)
    assert count_installs(world, lagging) == 1
    world.restart(lagging)
    check_convergence(world)
    assert count_installs(world, lagging) == 0


@pytest.mark.parametrize("seed", seeds(6))
def test_new_leader_resumes_transfer_after_sender_crash(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, lagging = start_with_lagging_follower(world)
    start_transfer(world, lagging, 5)
    offset = world.nodes[lagging].actors.state_machine._receiver.last_id
    world.crash(leader)
    offsets = record_chunk_offsets(world)
    world.run_until(lambda: count_installs(world, lagging) == 1)
    assert offsets[0] >= offset > 0
    world.peer_filter = accept_all
    world.start(leader)
    check_convergence(world)


@pytest.mark.parametrize("seed", seeds(6))
def test_receiver_resumes_transfer_after_restart(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    _leader, lagging = start_with_lagging_follower(world, 60)
    # Only chunks whose commit has finished can survive the restart.
    world.nodes[lagging].state_sync_us = (MS, MS)
    start_transfer(world, lagging, 10)
    world.restart(lagging)
    offsets = record_chunk_offsets(world)
    world.run_until(lambda: count_installs(world, lagging) == 1)
    assert offsets[0] > 0
    world.peer_filter = accept_all
    check_convergence(world)


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(6))
def test_sender_accepts_writes_and_trims_log_during_transfer(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, lagging = start_with_lagging_follower(world)
    start_transfer(world, lagging, 3)
    base = world.nodes[leader].raft.log.base.index
    put_values(world, leader, 60)
    world.run(2 * SECOND)
    assert world.nodes[leader].raft.log.base.index > base
    check_convergence(world)
    assert count_installs(world, lagging) >= 1


@pytest.mark.parametrize("seed", seeds(6))
def test_lost_duplicated_and_late_chunks_do_no_harm(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    _leader, lagging = start_with_lagging_follower(world)
    world.loss = 0.2
    world.duplication = 0.5
    world.delay_us = (30, 20_000)
    world.heal()
    world.run_until(lambda: count_installs(world, lagging) == 1, 60 * SECOND)
    world.loss = 0.0
    world.duplication = 0.0
    check_convergence(world)


def test_late_snapshot_does_not_replace_newer_state() -> None:
    world = World(1, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, lagging = start_with_lagging_follower(world)
    # Only the final chunks of a snapshot carry the store's metadata.
    world.peer_filter = lambda _sender, _receiver, msg: (
        not (isinstance(msg, Chunk) and msg.meta and not msg.has_more)
    )
    world.heal()
    world.run_until(lambda: bool(world.held_frames))
    delayed_frames = [*world.held_frames]
    world.peer_filter = accept_all
    world.run_until(lambda: count_installs(world, lagging) == 1)
    check_convergence(world)
    world.held_frames = delayed_frames
    world.release_held_frames()
    applied_index = world.nodes[lagging].state.applied_index
    world.run(SECOND)
    assert count_installs(world, lagging) == 1
    assert world.nodes[lagging].state.applied_index >= applied_index
    check_convergence(world)
    assert world.leader() == leader


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(3))
def test_two_members_get_snapshots_at_same_time(seed: int) -> None:
    world = World(seed, ("n1", "n2", "n3", "n4", "n5"), retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader = world.serve()
    lagging = [name for name in world.names if name != leader][:2]
    for _ in range(5):
        assert world.call(leader, "open_session").ok
    world.run(SECOND)
    world.partition(*lagging)
    put_values(world, leader, 40)
    world.run(3 * SECOND)
    world.heal()
    check_convergence(world)
    assert [count_installs(world, name) for name in lagging] == [1, 1]


@pytest.mark.parametrize("seed", seeds(4))
def test_receiver_deduplicates_retries_with_sessions_from_snapshot(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader = world.serve()
    lagging = next(name for name in world.names if name != leader)
    world.run(SECOND)
    world.partition(lagging)
    session = world.open_session(leader)
    header = session_header(session)
    first = world.put(leader, b"once", b"1", **header)
    assert first.ok
    put_values(world, leader, 30)
    world.run(3 * SECOND)
    world.heal()
    world.run_until(lambda: count_installs(world, lagging) == 1)
    retry = world.put(lagging, b"once", b"1", **header)
    assert retry.result == first.result
    assert world.get(lagging, b"once").item.version == 1
    check_convergence(world)


@pytest.mark.parametrize("seed", seeds(4))
def test_forwarded_write_completes_when_snapshot_covers_its_entry(
    seed: int,
) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader = world.serve()
    lagging = next(name for name in world.names if name != leader)
    session = world.open_session(lagging)
    world.run(SECOND)
    world.peer_filter = lambda _sender, receiver, msg: (
        not (receiver == lagging and isinstance(msg, AppendEntries))
    )
    header = session_header(session) | {"ttl_ms": 60_000}
    request_id = world.submit(lagging, "put", header, key=b"once", value=b"1")
    put_values(world, leader, 40)
    world.run(3 * SECOND)
    assert world.get_outcome(request_id) is None
    world.peer_filter = accept_all
    world.held_frames.clear()
    world.run_until(lambda: count_installs(world, lagging) == 1)
    # The response must come long before the follower would retry the proposal.
    assert world.wait_for_outcome(request_id, 300 * MS).ok
    assert world.get(lagging, b"once").item.version == 1
    check_convergence(world)


# -- A crash at every point ------------------------------------------------------------------------
def run_scenario(injector: FaultInjector) -> list[str]:
    """Install a snapshot with faults on the receiver's disk, and return that disk's operations."""
    world = World(5, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, lagging = start_with_lagging_follower(world, 12)
    world.nodes[lagging].disk.injector = injector
    world.heal()
    node = world.nodes[lagging]
    world.run_until(lambda: node.actors is None or count_installs(world, lagging) == 1)
    world.run(300 * MS)
    steps = [*injector.steps]
    world.restart(lagging)
    assert node.exit_error is None, node.exit_error
    check_convergence(world)
    assert world.leader() == leader
    return steps


@pytest.fixture(scope="module")
def steps() -> list[str]:
    return run_scenario(FaultInjector())


def test_install_covers_every_kind_of_disk_operation(steps: list[str]) -> None:
    commit = len(steps) - 1 - steps[::-1].index("state.commit")
    assert {"state.add", "state.commit"} <= set(steps[:commit])
    assert {"log.set_hard_state", "log.replace", "log.commit"} <= set(steps)


@pytest.mark.ci
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
def test_node_recovers_from_power_loss_at_any_install_step(steps: list[str], after: bool) -> None:
    for step in range(len(steps)):
        injector = FaultInjector()
        injector.crash_at = step
        injector.crash_after = after
        assert run_scenario(injector) == steps[: step + 1]


def transfer_restarts_if_it_holds_back_too_much(seed: int, writes: int = 300) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    for node in world.nodes.values():
        node.spec = update_spec(node.spec, policy=StorageLimits(history_versions=10))
    leader, lagging = start_with_lagging_follower(world)
    start_storing(world, lagging)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, Chunk)
    world.call_many(leader, ("delete", b"before"), *[("put", b"busy", bytes(100))] * writes)
    world.run(3 * SECOND)
    usage = world.nodes[leader].state.keys.usage
    assert usage.history_versions <= 10
    # A transfer may hold back twice its own size, which is about 150 of these versions.
    assert (usage.unpurged_versions > 10) == (writes < 150)
    world.peer_filter = accept_all
    world.run_until(lambda: count_installs(world, lagging) > 0 and is_purged(world))
    check_convergence(world)
    reasons = [line.reason for line in world.nodes[lagging].log_lines if "snapshot" in line.reason]
    assert reasons == (["snapshot_expired"] if writes > 150 else [])


@pytest.mark.ci
@pytest.mark.parametrize("writes", [50, 300])
def test_transfer_restarts_only_if_it_holds_back_too_much(writes: int) -> None:
    transfer_restarts_if_it_holds_back_too_much(1, writes)


def test_corrupt_snapshot_is_logged() -> None:
    world = World(1, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, lagging = start_with_lagging_follower(world)
    world.nodes[leader].state.id_sum += 1
    world.heal()
    world.run_until(
        lambda: "snapshot_corrupt" in [line.reason for line in world.nodes[lagging].log_lines]
    )


def test_last_chunk_is_ignored_after_catching_up_from_log() -> None:
    """While the last chunk is in flight, the receiver catches up from a new leader's longer log.

    The partial snapshot still exists, and the chunk would complete it.
    """
    world = World(3, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader = world.serve()
    lagging, full_log_node = (name for name in world.names if name != leader)
    world.nodes[full_log_node].spec = update_spec(world.nodes[full_log_node].spec, retention=None)
    world.restart(full_log_node)
    world.run(SECOND)
    world.partition(lagging)
    put_values(world, leader, 30)
    world.run(3 * SECOND)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, Chunk) or msg.has_more
    world.heal()
    world.run_until(lambda: bool(world.held_frames))
    _sender, _receiver, frame = world.held_frames[0]
    _envelope, (chunk,) = decode_frame(frame)
    receiver = world.nodes[lagging].actors.state_machine._receiver

    def lacks_only_last_chunk() -> bool:
        return (receiver.last_id, len(receiver.records)) == (chunk.version_id, chunk.record_offset)

    world.run_until(lacks_only_last_chunk)
    world.held_frames.clear()
    world.crash(leader)
    world.run_until(lambda: world.leader() == full_log_node)
    assert world.put(full_log_node, b"newer", b"").ok
    world.run_until(lambda: world.get(lagging, b"newer", serializable=True).item)
    applied_index = world.nodes[lagging].state.applied_index
    assert lacks_only_last_chunk()
    world.deliver(lagging, Local.STATE_MACHINE, chunk)
    world.run(SECOND)
    assert world.nodes[lagging].state.applied_index >= applied_index
    assert count_installs(world, lagging) == 0
    assert receiver.store is None
    world.peer_filter = accept_all
    world.start(leader)
    check_convergence(world)


@pytest.mark.parametrize("seed", seeds(3))
def test_transfer_pauses_on_low_disk_and_resumes_at_same_offset(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, lagging = start_with_lagging_follower(world)
    start_storing(world, lagging)
    node = world.nodes[lagging]
    node.disk.pressure = DiskPressure.LOW
    world.run(SECOND)
    paused_offset = node.actors.state_machine._receiver.last_id
    assert paused_offset > 0
    world.run(5 * SECOND)
    assert node.actors.state_machine._receiver.last_id == paused_offset
    assert node.actors.state_machine._receiver.waits_for_space
    assert world.put(leader, b"meanwhile", b"").ok
    assert count_installs(world, lagging) == 0
    offsets = record_chunk_offsets(world)
    node.disk.pressure = DiskPressure.NONE
    world.run_until(lambda: count_installs(world, lagging) > 0)
    assert min(offsets) == paused_offset  # Nothing is sent twice.
    check_convergence(world)


def test_snapshot_does_not_begin_on_full_disk() -> None:
    world = World(1, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    _leader, lagging = start_with_lagging_follower(world)
    node = world.nodes[lagging]
    node.disk.pressure = DiskPressure.LOW
    world.heal()
    world.run(3 * SECOND)
    assert node.actors.state_machine._receiver.last_id == 0
    assert node.exit_error is None
    assert [line.reason for line in node.log_lines].count("snapshot_no_space") == 1
    node.disk.pressure = DiskPressure.NONE
    check_convergence(world)


def test_member_stops_waiting_for_space_after_catching_up_from_log() -> None:
    world = World(3, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader = world.serve()
    lagging, full_log_node = (name for name in world.names if name != leader)
    world.nodes[full_log_node].spec = update_spec(world.nodes[full_log_node].spec, retention=None)
    world.restart(full_log_node)
    world.run(SECOND)
    world.partition(lagging)
    put_values(world, leader, 30)
    world.run(3 * SECOND)
    world.nodes[lagging].disk.pressure = DiskPressure.LOW
    world.heal()
    world.run(SECOND)
    assert NodeStatus.from_wire(
        world.call(lagging, "status").result
    ).state_machine.waiting_for_space
    world.crash(leader)
    world.run_until(lambda: world.leader() == full_log_node)
    world.run(3 * SECOND)
    assert not NodeStatus.from_wire(
        world.call(lagging, "status").result
    ).state_machine.waiting_for_space


def test_snapshot_includes_a_membership_change_that_commits_while_it_is_read() -> None:
    delayed: list[ReadChunk] = []

    def delay_reads(_name: str, _actor: object, msg: object) -> bool:
        if isinstance(msg, ReadChunk):
            delayed.append(msg)
        return not isinstance(msg, ReadChunk)

    world = World(1, retention=SHORT_LOG)
    leader, lagging = start_with_lagging_follower(world)
    world.message_filter = delay_reads
    world.heal()
    world.run_until(lambda: bool(delayed))
    world.call_admin(leader, "member_add", name="n4")
    world.message_filter = accept_all
    world.deliver(leader, Local.STATE_MACHINE, delayed[0])
    world.run_until(lambda: count_installs(world, lagging) > 0)
    assert "n4" in world.nodes[lagging].raft.config.names


def slow_down_link(
    world: World, slow_receiver: str, payload_us: int = 2 * SECOND
) -> list[Chunk | AppendEntries]:
    """Make each chunk or batch of entries occupy the link for `payload_us`, and collect them."""
    payloads: list[Chunk | AppendEntries] = []
    busy_until_us = 0
    transmit = world.transmit

    def transmit_slowly(sender: str, receiver: str, frame: bytes, **options: bool) -> None:
        nonlocal busy_until_us
        if receiver != slow_receiver:
            transmit(sender, receiver, frame, **options)
            return
        busy_until_us = max(busy_until_us, world.now_us)
        _envelope, messages = decode_frame(frame)
        for msg in messages:
            if isinstance(msg, Chunk) or (isinstance(msg, AppendEntries) and msg.entries):
                payloads.append(msg)
                busy_until_us += payload_us
        world.at(busy_until_us, world.receive, sender, receiver, frame)

    world.transmit = transmit_slowly
    return payloads


@pytest.mark.parametrize("seed", seeds(6))
def test_chunks_are_sent_once_on_slow_link(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    _leader, lagging = start_with_lagging_follower(world)
    payloads = slow_down_link(world, lagging)
    world.heal()
    world.run_until(lambda: count_installs(world, lagging) == 1, 120 * SECOND)
    positions = [(msg.version_id, msg.record_offset) for msg in payloads if isinstance(msg, Chunk)]
    assert len(positions) == len(set(positions)) > 3


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(2))
def test_purging_waits_for_slow_transfer_until_it_ends(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, lagging = start_with_lagging_follower(world)
    payloads = slow_down_link(world, lagging, 8 * SECOND)
    start_transfer(world, lagging, chunks=1)
    assert world.call(leader, "compact").ok
    world.run_until(lambda: count_installs(world, lagging) == 1, 300 * SECOND)
    assert {msg.purged_id for msg in payloads if isinstance(msg, Chunk)} == {0}
    world.run_until(lambda: is_purged(world), 10 * SECOND)


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(2))
def test_purging_waits_for_a_lost_last_chunk(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, lagging = start_with_lagging_follower(world)
    payloads = slow_down_link(world, lagging)
    start_transfer(world, lagging, chunks=1)
    assert world.call(leader, "compact").ok
    last_chunks: list[Chunk] = []

    def drop_last_chunk_once(name: str, _actor: object, msg: object) -> bool:
        if name == lagging and isinstance(msg, Chunk) and not msg.has_more:
            last_chunks.append(msg)
            return len(last_chunks) > 1
        return True

    world.message_filter = drop_last_chunk_once
    world.run_until(lambda: count_installs(world, lagging) == 1, 120 * SECOND)
    assert {msg.purged_id for msg in payloads if isinstance(msg, Chunk)} == {0}


def abandon_transfer_and_compact(world: World) -> tuple[str, str]:
    """Crash a member in mid-transfer. Return the leader, which cannot purge yet, and the member."""
    leader, lagging = start_with_lagging_follower(world)
    start_storing(world, lagging)
    world.crash(lagging)
    assert world.call(leader, "compact").ok
    world.run(20 * SECOND)
    assert is_compaction_due(world.nodes[leader].state)
    return leader, lagging


def former_leader_purges_at_once(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, _lagging = abandon_transfer_and_compact(world)
    node = world.nodes[leader]
    world.partition(leader)
    world.run(5 * SECOND)
    assert purge_delay_us(node) == 0
    assert not is_compaction_due(node.state), "a former leader keeps history for a transfer"


def test_former_leader_does_not_wait_for_its_transfers() -> None:
    former_leader_purges_at_once(1)


@pytest.mark.ci
def test_leader_waits_for_a_dead_receiver_as_long_as_the_final_checks_allow() -> None:
    world = World(1, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, _lagging = abandon_transfer_and_compact(world)
    node = world.nodes[leader]
    world.run(purge_delay_us(node))
    assert not is_compaction_due(node.state)


def transfer_restarts_if_a_round_has_begun(seed: int) -> None:
    """The round deletes versions below `purged_id`, which therefore does not change."""
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS)
    leader, lagging = start_with_lagging_follower(world)
    state = world.nodes[leader].state
    assert world.call(leader, "compact").ok
    world.run_until(lambda: not is_compaction_due(state))
    put_values(world, leader, 20)
    start_storing(world, lagging)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, Chunk)
    assert world.call(leader, "compact").ok
    world.run(SECOND)
    next(filter(None, compact(state, drops_per_step=1)))
    world.peer_filter = accept_all
    world.run_until(lambda: count_installs(world, lagging) > 0)
    reasons = [line.reason for line in world.nodes[lagging].log_lines if "snapshot" in line.reason]
    assert reasons == ["snapshot_expired"]


def test_transfer_restarts_at_the_first_deletion_of_a_round() -> None:
    transfer_restarts_if_a_round_has_begun(1)


def snapshot_from_the_middle_of_a_round_is_purged(seed: int) -> None:
    world = World(seed, retention=SHORT_LOG, sizes=SMALL_CHUNKS._replace(compaction_drops=1))
    leader, lagging = start_with_lagging_follower(world, values=100)
    sender = world.nodes[leader].state
    assert world.call(leader, "compact").ok
    world.run_until(lambda: sender.purged_id > 0)
    SnapshotDownload(connect(world, lambda: leader))  # This pauses the round.
    world.heal()
    world.run_until(lambda: count_installs(world, lagging) > 0)
    receiver = world.nodes[lagging].state
    # Watches and backups rely on this to notice that versions are missing.
    assert 0 < sender.purged_id <= receiver.purged_id < receiver.compacted_id
    world.run_until(lambda: not is_compaction_due(receiver))
    assert len(world.nodes[lagging].disk.versions) == receiver.keys.usage.live_keys


def test_snapshot_from_the_middle_of_a_round_is_purged() -> None:
    snapshot_from_the_middle_of_a_round_is_purged(1)


@pytest.mark.parametrize("seed", seeds(6))
def test_probe_is_sent_once_on_slow_link(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    lagging = next(name for name in world.names if name != leader)
    world.partition(lagging)
    put_values(world, leader, 3)
    world.run(SECOND)
    payloads = slow_down_link(world, lagging)
    world.heal()
    last = world.nodes[leader].raft.log.last
    world.run_until(lambda: world.nodes[lagging].raft.log.last == last)
    assert len(payloads) == 1


def test_chunk_for_previous_run_is_ignored_until_an_offer() -> None:
    """Only an accepted offer shows that the restarted member's disk was not rolled back."""
    world = World(1, retention=SHORT_LOG)
    leader, lagging = start_with_lagging_follower(world)
    requests: list[ReadChunk] = []

    def hold_request(_name: str, _actor: object, msg: object) -> bool:
        if isinstance(msg, ReadChunk):
            requests.append(msg)
        return not isinstance(msg, ReadChunk)

    world.message_filter = hold_request
    world.heal()
    world.run_until(lambda: bool(requests))
    world.message_filter = accept_all
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, InstallSnapshot)
    world.restart(lagging)
    world.run(3 * SECOND)
    world.deliver(leader, Local.STATE_MACHINE, requests[0])
    world.run(5 * SECOND)
    assert count_installs(world, lagging) == 0
    world.peer_filter = accept_all
    check_convergence(world)


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(3))
def test_entries_from_disk_are_sent_once_on_slow_link(seed: int) -> None:
    world = World(seed, append_bytes=1)
    leader = world.serve()
    lagging = next(name for name in world.names if name != leader)
    world.run(SECOND)
    world.partition(lagging)
    put_values(world, leader, MAX_INFLIGHT_MESSAGES + 10)
    world.run(SECOND)
    log = world.nodes[leader].raft.log
    last_index = log.last.index
    log.evict(0, last_index)
    payloads = slow_down_link(world, lagging, 300 * MS)
    world.heal()
    world.run_until(lambda: world.nodes[lagging].raft.log.last.index >= last_index, 60 * SECOND)
    positions = [msg.prev_index for msg in payloads if isinstance(msg, AppendEntries)]
    assert len(positions) == len(set(positions)) > MAX_INFLIGHT_MESSAGES
