"""Tests that watches deliver each change exactly once, at a bounded cost.

The gateway accepts polls only while `LeaderAlive` messages show contact with a leader.
"""

from cProfile import Profile

import pytest

from dkv._limits import KIB, MIB, MS, SECOND
from dkv._protocol.ops import operation
from dkv._protocol.ranges import end_of_prefix
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.limits import MAX_WATCHES_PER_CONNECTION
from dkv_actors.core.messages.messages import (
    ClientDisconnected,
    DiskPressure,
    LeaderAlive,
    ReadResponse,
)
from tests.simulation.scenarios.helpers import SHORT_LOG, is_purged, put_values
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.actors.pipes import Pipe
from tests.support.actors.replica import create_bootstrapped_replica
from tests.support.model.interpreter import Item
from tests.support.protocol.requests import event_keys, execute_writes, pick_follower, poll, txn
from tests.support.protocol.results import parse_watch
from tests.support.simulator.backups import restore_node, take_backup
from tests.support.simulator.world import World


def start_single_node(seed: int) -> World:
    world = World(seed, ["n1"])
    world.serve()
    return world


def serve(world: World) -> str:
    """Start the nodes, and return the leader once all of them accept watches."""
    leader = world.serve()
    world.run_until(lambda: all(node.state.is_bootstrapped for node in world.nodes.values()))
    return leader


def prefix_range(start: bytes) -> dict[str, bytes]:
    return {"start": start, "end": end_of_prefix(start)}


@pytest.mark.ci
def test_catching_up_watches_share_history_scans() -> None:
    world = start_single_node(1)
    execute_writes(
        world, "n1", [("put", b"other/%d" % number, bytes(300)) for number in range(3_000)]
    )
    execute_writes(
        world, "n1", [("put", b"%d/%d" % divmod(number, 300), b"") for number in range(1_500)]
    )
    request_ids = [
        poll(world, "n1", revision=1 + n % 20, limit=1, **prefix_range(b"%d/" % (n % 5)))
        for n in range(500)
    ]
    with Profile() as profile:
        keys = [event_keys(world.wait_for_outcome(request_id)) for request_id in request_ids]
    assert keys == [[b"%d/0" % (n % 5)] for n in range(500)]
    calls = {getattr(stat.code, "co_name", ""): stat.callcount for stat in profile.getstats()}
    assert 0 < calls["_add_segment"] < 40


def test_watch_of_few_keys_does_not_scan_other_history() -> None:
    world = start_single_node(1)
    world.call_many("n1", ("put", b"k/b", b""), ("put", b"k/a", b""), ("delete", b"k/b"))
    execute_writes(world, "n1", [("put", b"other/%d" % number, b"") for number in range(300)])
    state = world.nodes["n1"].state
    # The budget adds up the estimated CPU time of the state machine's work.
    start_us = state.budget.spent_us
    outcome = world.wait_for_outcome(poll(world, "n1", revision=1, **prefix_range(b"k/")))
    assert event_keys(outcome) == [b"k/b", b"k/a", b"k/b"]
    # Scanning a segment of the history would cost more.
    assert state.budget.spent_us - start_us < MS


@pytest.mark.ci
def test_many_watchers_of_one_key_do_not_delay_others() -> None:
    world = start_single_node(2)
    hot_polls = [poll(world, "n1", revision=1, **prefix_range(b"hot")) for _ in range(2_000)]
    other_poll = poll(world, "n1", revision=1, **prefix_range(b"other"))
    world.run(SECOND)
    world.call_many("n1", ("put", b"hot", b""), ("put", b"other", b""))
    assert event_keys(world.wait_for_outcome(other_poll)) == [b"other"]
    assert sum(world.get_outcome(request_id) is not None for request_id in hot_polls) < 500
    assert all(
        event_keys(world.wait_for_outcome(request_id)) == [b"hot"] for request_id in hot_polls
    )


def test_waiting_watch_misses_no_event_across_snapshot_install() -> None:
    world = World(3, retention=SHORT_LOG)
    leader = serve(world)
    lagging = pick_follower(world)
    request_id = poll(world, lagging, revision=1, **prefix_range(b"007"))
    world.run(SECOND)
    world.partition(lagging)
    put_values(world, leader, 30)
    world.run(2 * SECOND)
    world.heal()
    assert event_keys(world.wait_for_outcome(request_id)) == [b"007", b"007"]
    # A nonzero index shows that the node has installed a snapshot.
    assert world.nodes[lagging].state.meta().snapshot_index


def test_lagging_node_serves_history_until_it_has_applied_the_compaction() -> None:
    world = World(4)
    leader = serve(world)
    lagging = pick_follower(world)
    world.put(leader, b"k", b"1")
    world.put(leader, b"k", b"2")
    world.run(SECOND)
    world.partition(lagging)
    assert world.call(leader, "compact").ok
    assert world.call(leader, "watch", revision=1).code == "compacted"
    assert event_keys(world.call(lagging, "watch", revision=1)) == [b"k", b"k"]
    world.heal()
    world.run(SECOND)
    assert world.call(lagging, "watch", revision=1).code == "compacted"


def test_lagging_node_does_not_repeat_events() -> None:
    world = World(4)
    leader = serve(world)
    lagging = pick_follower(world)
    world.partition(lagging)
    world.put(leader, b"seen", b"")
    cursor = parse_watch(world.call(leader, "watch")).cursor
    assert world.call(lagging, "watch", cursor=cursor).error["retry"] == "other"
    request_id = poll(world, lagging, cursor=cursor)
    world.put(leader, b"new", b"")
    world.heal()
    assert event_keys(world.wait_for_outcome(request_id)) == [b"new"]


def test_progress_reaches_idle_watch_and_never_overtakes_events() -> None:
    world = start_single_node(5)
    idle_poll = poll(world, "n1", revision=1, wait_ms=5_000, **prefix_range(b"quiet"))
    execute_writes(world, "n1", [("put", b"%d" % number, b"") for number in range(40 * 128)])
    page = parse_watch(world.call("n1", "watch", revision=1, limit=200))
    assert (page.complete_revision, page.is_at_revision_end) == (2, False)
    assert world.call("n1", "compact").ok
    page = parse_watch(world.wait_for_outcome(idle_poll))
    assert (page.events, page.complete_revision) == ([], 41)


def test_deletion_at_compacted_revision_is_delivered() -> None:
    world = start_single_node(6)
    world.call_many("n1", ("put", b"k", bytes(KIB)), ("delete", b"k"), ("compact",))
    # Wait until the compacted versions have been deleted from disk.
    world.run_until(lambda: is_purged(world))
    assert event_keys(world.call("n1", "watch", revision=3)) == [b"k"]
    assert world.call("n1", "watch", revision=2).error["oldest_revision"] == 3
    assert world.call("n1", "watch", revision=3, prev_kv=True).error["oldest_revision"] == 4
    # Only the tombstone remains, so the value's space has been freed.
    assert world.nodes["n1"].state.store.sizes().used_bytes == 1


@pytest.mark.ci
def test_next_compaction_deletes_tombstones_that_were_kept() -> None:
    replica = create_bootstrapped_replica()
    put = ("put", b"0", b"")
    replica.request(*[("put", b"%d" % number, b"") for number in range(4_096)])
    replica.request(txn(("delete_range",)), ("compact",))
    replica.run_compaction()
    replica.request(put, put, ("compact",))
    replica.run_compaction()
    replica.state.commit()
    index = dict(replica.restart().state.key_index.items())
    assert ([*index], len(replica.disk.versions)) == ([b"0"], 1)


def test_restore_invalidates_cursors_and_raises_revision() -> None:
    old = start_single_node(8)
    world = World(9, ["n1"])
    old.put("n1", b"k", b"saved")
    restore_node(world, "n1", take_backup(old, lambda _part: "n1"))
    lost_revision = old.put("n1", b"k", b"lost").result
    cursor = parse_watch(old.call("n1", "watch")).cursor
    world.serve()
    assert world.put("n1", b"k", b"new").result > lost_revision
    assert world.call("n1", "watch", cursor=cursor).code == "compacted"


def test_response_with_large_values_splits_a_revision() -> None:
    world = start_single_node(10)
    for key in (b"a", b"b", b"c"):
        world.put("n1", key, bytes(MIB))
    cursor = parse_watch(world.call("n1", "watch")).cursor
    pages = []
    world.call("n1", "delete_range")
    for _ in range(3):
        page = parse_watch(world.call("n1", "watch", cursor=cursor, prev_kv=True))
        cursor = page.cursor
        (event,) = page.events
        previous_size = len(Item(*event.prev_kv).value)
        pages.append((event.key, previous_size, page.complete_revision, page.is_at_revision_end))
    assert pages == [(b"a", MIB, 4, False), (b"b", MIB, 4, False), (b"c", MIB, 5, True)]


def test_number_of_indexed_watch_ranges_is_limited() -> None:
    world = start_single_node(11)
    request_ids = [
        poll(world, "n1", revision=1, **prefix_range(b"k" * size)) for size in range(1, 101)
    ]
    request_ids += [poll(world, "n1", revision=1, start=b"%d" % number) for number in range(300)]
    world.run(SECOND)
    # The limits are 64 prefix lengths and 256 other ranges. The rest share one overflow group.
    assert len(world.nodes["n1"].actors.state_machine._watches._groups) == 64 + 256 + 1
    # This key is in no watched range, but it wakes the overflow group.
    world.put("n1", b"!", b"")
    world.run(SECOND)
    world.put("n1", b"k" * 100, b"")
    assert all(
        event_keys(world.wait_for_outcome(request_id)) == [b"k" * 100] for request_id in request_ids
    )


@pytest.mark.ci
def test_polls_are_limited_and_dropped_with_their_connection() -> None:
    harness = GatewayHarness()
    op = operation("watch", revision=1, wait_ms=1_000)
    harness.handle(LeaderAlive(1))
    for _ in range(MAX_WATCHES_PER_CONNECTION // 1_000):
        harness.send(*[op] * 1_000)
    harness.send(op)
    harness.send(op, client=b"another")
    harness.send(("put", b"k", b"v"))
    assert harness.codes() == ["busy"]
    harness.handle(ClientDisconnected(b"c1"))
    # The cleanup is incremental, so that it does not block the gateway.
    assert len(harness.gateway._watches.polls) > MAX_WATCHES_PER_CONNECTION // 2
    # A deadline of 0 means that the gateway has more work to do immediately.
    while harness.gateway.deadline == 0:
        harness.handle()
    assert len(harness.gateway._watches.polls) == 1


def test_withdrawn_poll_is_removed_without_response() -> None:
    world = start_single_node(13)
    cancelled_poll = poll(world, "n1", revision=1)
    active_poll = poll(world, "n1", revision=1)
    world.run(SECOND)
    assert world.call("n1", "watch_cancel", id=cancelled_poll).result is True
    world.run(MS)
    assert len(world.nodes["n1"].actors.state_machine._watches) == 1
    world.put("n1", b"k", b"")
    assert event_keys(world.wait_for_outcome(active_poll)) == [b"k"]
    assert world.call("n1", "watch_cancel", id=active_poll).result is False
    assert world.get_outcome(cancelled_poll) is None


@pytest.mark.ci
def test_watch_of_all_keys_keeps_up_with_few_polls() -> None:
    world = start_single_node(14)
    cursor = parse_watch(world.call("n1", "watch")).cursor
    for round_number in range(5):
        request_id = poll(world, "n1", cursor=cursor, limit=10_000)
        keys = [b"%d/%d" % (round_number, number) for number in range(2_000)]
        execute_writes(world, "n1", [("put", key, b"") for key in keys])
        first = world.wait_for_outcome(request_id)
        rest = world.call("n1", "watch", cursor=parse_watch(first).cursor, limit=10_000)
        assert event_keys(first) + event_keys(rest) == keys
        page = parse_watch(rest)
        assert page.complete_revision == world.nodes["n1"].state.revision
        assert page.is_at_revision_end
        cursor = page.cursor


def test_client_that_stops_reading_gets_no_more_events() -> None:
    harness = GatewayHarness()
    harness.handle(LeaderAlive(1))
    harness.send(operation("watch", revision=1))
    # Fill the connection's send queue with responses that the client does not read.
    Pipe(harness.gateway.unsent, b"c1").send(9 * MIB)
    harness.handle(
        ReadResponse(harness.actor_messages[0].batch, (0,), (pack_response(1, (bytes(MIB),)),))
    )
    assert harness.codes() == ["busy"]


def test_partitioned_or_stopping_node_fails_its_watches() -> None:
    world = World(12)
    leader = serve(world)
    follower = pick_follower(world)
    follower_poll = poll(world, follower, revision=1)
    leader_poll = poll(world, leader, revision=1)
    world.partition(follower)
    assert world.wait_for_outcome(follower_poll, 4 * SECOND).code == "no_leader"
    world.stop(leader)
    assert world.wait_for_outcome(leader_poll).code == "stopping"


def test_forged_history_token_does_not_crash_node() -> None:
    replica = create_bootstrapped_replica()
    replica.request(("put", b"a", b""), ("put", b"b", b""))
    for version_id in (0, 1, 8_193, 12_288, 2**64 - 1):
        assert replica.read("history", key=b"a", token=version_id.to_bytes(8)).result is None


def test_follower_that_cannot_append_fails_its_watches() -> None:
    world = World(20)
    leader = world.serve()
    full_node = pick_follower(world)
    world.nodes[full_node].disk.pressure = DiskPressure.CRITICAL
    # Writing to the log triggers a check of the free space.
    assert world.put(leader, b"other", b"").ok
    world.run(SECOND)
    request_id = poll(world, full_node, revision=1, **prefix_range(b"k"))
    assert world.put(leader, b"k", b"").ok
    world.run(4 * SECOND)
    assert world.get_outcome(request_id) is not None
    assert world.wait_for_outcome(request_id).code == "no_leader"
    world.nodes[full_node].disk.pressure = DiskPressure.NONE
    world.run_until(lambda: world.nodes[full_node].state.revision == 3)
    world.run(SECOND)
    assert event_keys(world.call(full_node, "watch", revision=3)) == [b"k"]


def test_node_that_always_lags_little_keeps_its_watches() -> None:
    node = GatewayHarness()
    node.handle(LeaderAlive(0))
    node.send(operation("watch", revision=1, wait_ms=60_000), ttl_ms=61_000)
    for second in range(1, 10):
        node.wait(SECOND)
        node.handle(LeaderAlive(100 * second, lag=100))
    assert not node.responses
