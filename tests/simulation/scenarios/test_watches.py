"""Watches tell each change once. docs/decisions/data-model.md lists the attacks by their
numbers."""

from cProfile import Profile

from dkv.kv.response import pack_response
from dkv.limits import KIB, MAX_WATCHES_PER_CONNECTION, MIB, MS, SECOND
from dkv.messages.messages import LeaderAlive, ReadResponse
from dkv.protocol.ops import operation
from dkv.protocol.ranges import end_of_prefix
from dkv.release import FEATURE_LEVEL_3, Release
from tests.simulation.scenarios.backups import restore_node, take_backup
from tests.simulation.scenarios.helpers import SHORT_LOG, is_purged, put_values
from tests.support.gateway_harness import GatewayHarness
from tests.support.pipes import Pipe
from tests.support.replica import create_bootstrapped_replica
from tests.support.requests import event_keys, execute_writes, pick_follower, poll, txn
from tests.support.simulator.world import World


def alone(seed: int) -> World:
    world = World(seed, ["n1"])
    world.serve()
    return world


def serve(world: World) -> str:
    """Start the nodes, and return the leader once all of them take polls."""
    leader = world.serve()
    world.run_until(lambda: all(node.state.is_bootstrapped for node in world.nodes.values()))
    return leader


def prefix(start: bytes) -> dict[str, bytes]:
    return {"start": start, "end": end_of_prefix(start)}


def test_attack_12_watches_that_come_from_another_node_share_the_reading() -> None:
    world = alone(1)
    execute_writes(
        world, "n1", [("put", b"other/%d" % number, bytes(300)) for number in range(3_000)]
    )
    execute_writes(
        world, "n1", [("put", b"%d/%d" % divmod(number, 300), b"") for number in range(1_500)]
    )
    asked = [
        poll(world, "n1", revision=1 + n % 20, limit=1, **prefix(b"%d/" % (n % 5)))
        for n in range(500)
    ]
    with Profile() as profile:
        told = [event_keys(world.wait_for_outcome(number)) for number in asked]
    assert told == [[b"%d/0" % (n % 5)] for n in range(500)]
    calls = {getattr(x.code, "co_name", ""): x.callcount for x in profile.getstats()}
    assert 0 < calls["_read_segment"] < 40


def test_a_watch_of_few_keys_reads_no_other_history() -> None:
    world = alone(1)
    world.call_many("n1", ("put", b"k/b", b""), ("put", b"k/a", b""), ("delete", b"k/b"))
    execute_writes(world, "n1", [("put", b"other/%d" % number, b"") for number in range(300)])
    state = world.nodes["n1"].state
    began_us = state.budget.spent_us
    told = world.wait_for_outcome(poll(world, "n1", revision=1, **prefix(b"k/")))
    assert event_keys(told) == [b"k/b", b"k/a", b"k/b"]
    assert state.budget.spent_us - began_us < MS  # a slice of history takes longer


def test_attack_13_thousands_of_watchers_of_one_key_delay_nobody() -> None:
    world = alone(2)
    crowd = [poll(world, "n1", revision=1, **prefix(b"hot")) for _ in range(2_000)]
    single = poll(world, "n1", revision=1, **prefix(b"other"))
    world.run(SECOND)
    world.call_many("n1", ("put", b"hot", b""), ("put", b"other", b""))
    assert event_keys(world.wait_for_outcome(single)) == [b"other"]
    assert sum(world.get_outcome(number) is not None for number in crowd) < 500
    assert all(event_keys(world.wait_for_outcome(number)) == [b"hot"] for number in crowd)


def test_attack_14_a_snapshot_under_a_waiting_watch_hides_no_change() -> None:
    world = World(3, retention=SHORT_LOG)
    leader = serve(world)
    lagging = pick_follower(world)
    asked = poll(world, lagging, revision=1, **prefix(b"007"))
    world.run(SECOND)
    world.partition(lagging)
    put_values(world, leader, 30)
    world.run(2 * SECOND)
    world.heal()
    assert event_keys(world.wait_for_outcome(asked)) == [b"007", b"007"]
    assert world.nodes[lagging].state.meta().snapshot_index


def test_attack_15_a_node_that_lags_repeats_nothing() -> None:
    world = World(4)
    leader = serve(world)
    lagging = pick_follower(world)
    world.partition(lagging)
    world.put(leader, b"told", b"")
    cursor = world.call(leader, "watch").result[1]
    assert world.call(lagging, "watch", cursor=cursor).result == ((), cursor, 1, True)
    asked = poll(world, lagging, cursor=cursor)
    world.put(leader, b"new", b"")
    world.heal()
    assert event_keys(world.wait_for_outcome(asked)) == [b"new"]


def test_attack_16_progress_reaches_a_quiet_watch_and_overtakes_no_event() -> None:
    world = alone(5)
    quiet = poll(world, "n1", revision=1, wait_ms=5_000, **prefix(b"quiet"))
    execute_writes(world, "n1", [("put", b"%d" % number, b"") for number in range(40 * 128)])
    assert world.call("n1", "watch", revision=1, limit=200).result[2:] == (1, False)
    assert world.call("n1", "compact").ok
    assert world.wait_for_outcome(quiet).result[::2] == ((), 40)


def test_attack_17_a_deletion_at_the_compacted_revision_is_told() -> None:
    world = alone(6)
    world.call_many("n1", ("put", b"k", bytes(KIB)), ("delete", b"k"), ("compact",))
    world.run_until(lambda: is_purged(world))
    assert event_keys(world.call("n1", "watch", revision=2)) == [b"k"]
    assert world.call("n1", "watch", revision=1).error["first"] == 2
    assert world.call("n1", "watch", revision=2, previous=True).error["first"] == 3
    assert world.nodes["n1"].state.store.sizes()["live_bytes"] == 1  # a full store gets its room


def test_the_next_compaction_deletes_the_tombstones_that_were_kept() -> None:
    replica = create_bootstrapped_replica()
    put = ("put", b"0", b"")
    replica.request(*[("put", b"%d" % number, b"") for number in range(4_096)])
    replica.request(txn(("delete_range",)), ("compact",))
    replica.sweep()
    replica.request(put, put, ("compact",))
    replica.sweep()
    replica.state.commit()
    index = dict(replica.restart().state.key_index.items())
    assert ([*index], len(replica.disk.versions)) == ([b"0"], 1)


def test_the_compacted_revision_cannot_be_watched_after_a_restore_at_level_3() -> None:
    original = alone(7)
    original.outcomes("n1", ("put", b"k", b""), ("delete", b"k"), ("compact",))
    world = World(7, ["n1"])
    world.install("n1", Release(FEATURE_LEVEL_3, "0.4.0"))
    restore_node(world, "n1", take_backup(original, lambda _part: "n1"))
    world.serve()
    assert world.call("n1", "watch", revision=2).code == "compacted"
    assert world.call("n1", "list").ok


def test_attack_18_after_a_restore_cursors_are_void_and_revisions_higher() -> None:
    old = alone(8)
    world = World(9, ["n1"])
    old.put("n1", b"k", b"saved")
    restore_node(world, "n1", take_backup(old, lambda _part: "n1"))
    token = old.put("n1", b"k", b"lost").result
    cursor = old.call("n1", "watch").result[1]
    world.serve()
    assert world.put("n1", b"k", b"new").result > token
    assert world.call("n1", "watch", cursor=cursor).code == "compacted"


def test_attack_19_an_answer_ends_inside_a_revision_with_large_values() -> None:
    world = alone(10)
    for key in (b"a", b"b", b"c"):
        world.put("n1", key, bytes(MIB))
    cursor = world.call("n1", "watch").result[1]
    told = []
    world.call("n1", "delete_range")
    for _ in range(3):
        (event,), cursor, *progress = world.call("n1", "watch", cursor=cursor, previous=True).result
        told.append((event[0], len(event[9][1]), *progress))
    assert told == [(b"a", MIB, 3, False), (b"b", MIB, 3, False), (b"c", MIB, 4, True)]


def test_attack_26_ranges_that_every_change_pays_for_are_limited() -> None:
    world = alone(11)
    asked = [poll(world, "n1", revision=1, **prefix(b"k" * size)) for size in range(1, 101)]
    asked += [poll(world, "n1", revision=1, start=b"%d" % number) for number in range(300)]
    world.run(SECOND)
    assert len(world.nodes["n1"].actors.machine._watches._groups) == 64 + 256 + 1
    world.put("n1", b"!", b"")  # in no range, but it wakes those for which there was no room
    world.run(SECOND)
    world.put("n1", b"k" * 100, b"")
    assert all(event_keys(world.wait_for_outcome(number)) == [b"k" * 100] for number in asked)


def test_attack_26_polls_are_limited_and_end_with_their_connection() -> None:
    front = GatewayHarness()
    op = operation("watch", revision=1, wait_ms=1_000)
    front.handle(LeaderAlive(1))
    for _ in range(MAX_WATCHES_PER_CONNECTION // 1_000):
        front.send(*[op] * 1_000)
    front.send(op)
    front.send(op, client=b"another")
    front.send(("put", b"k", b"v"))
    assert front.codes() == ["busy"]
    front.gateway.notify_connection_closed(b"c1")
    front.handle()
    assert len(front.gateway._watches.polls) > MAX_WATCHES_PER_CONNECTION // 2  # turns stay short
    while front.gateway.deadline == 0:
        front.handle()
    assert len(front.gateway._watches.polls) == 1


def test_a_withdrawn_poll_frees_its_place_and_gets_no_answer() -> None:
    world = alone(13)
    withdrawn = poll(world, "n1", revision=1)
    kept = poll(world, "n1", revision=1)
    world.run(SECOND)
    assert world.call("n1", "withdraw", id=withdrawn).result is True
    world.run(MS)
    assert len(world.nodes["n1"].actors.machine._watches) == 1
    world.put("n1", b"k", b"")
    assert event_keys(world.wait_for_outcome(kept)) == [b"k"]
    assert world.call("n1", "withdraw", id=kept).result is False
    assert world.get_outcome(withdrawn) is None


def test_a_feed_of_all_changes_keeps_up_with_few_polls() -> None:
    world = alone(14)
    cursor = world.call("n1", "watch").result[1]
    for turn in range(5):
        asked = poll(world, "n1", cursor=cursor, limit=10_000)
        keys = [b"%d/%d" % (turn, number) for number in range(2_000)]
        execute_writes(world, "n1", [("put", key, b"") for key in keys])
        first = world.wait_for_outcome(asked)
        rest = world.call("n1", "watch", cursor=first.result[1], limit=10_000)
        told, (_events, cursor, through, whole) = event_keys(first) + event_keys(rest), rest.result
        assert (told, through, whole) == (keys, world.nodes["n1"].state.revision, True)


def test_a_client_that_reads_nothing_gets_no_more_events() -> None:
    front = GatewayHarness()
    front.handle(LeaderAlive(1))
    front.send(operation("watch", revision=1))
    Pipe(front.gateway.unsent, b"c1").send(9 * MIB)
    front.handle(
        ReadResponse(front.actor_messages[0].batch, (0,), (pack_response(1, (bytes(MIB),)),))
    )
    assert front.codes() == ["busy"]


def test_a_node_that_is_cut_off_or_stops_ends_its_watches() -> None:
    world = World(12)
    leader = serve(world)
    away = pick_follower(world)
    cut_off = poll(world, away, revision=1)
    stopped = poll(world, leader, revision=1)
    world.partition(away)
    assert world.wait_for_outcome(cut_off, 4 * SECOND).code == "no_leader"
    world.stop(leader)
    assert world.wait_for_outcome(stopped).code == "stopping"


def test_an_invented_token_of_history_ends_no_node() -> None:
    replica = create_bootstrapped_replica()
    replica.request(("put", b"a", b""), ("put", b"b", b""))
    for row in (0, 1, 4_097, 8_192, 2**64 - 1):
        assert replica.read("history", key=b"a", token=row.to_bytes(8)).result is None


def test_a_node_that_hears_the_leader_but_takes_no_entries_ends_its_watches() -> None:
    world = World(20)
    leader = world.serve()
    full = pick_follower(world)
    world.nodes[full].disk.pressure = 2
    assert world.put(leader, b"other", b"").ok  # a Write checks the space
    world.run(SECOND)
    asked = poll(world, full, revision=1, **prefix(b"k"))
    assert world.put(leader, b"k", b"").ok
    world.run(4 * SECOND)
    assert world.get_outcome(asked) is not None
    assert world.wait_for_outcome(asked).code == "no_leader"
    world.nodes[full].disk.pressure = 0
    world.run_until(lambda: world.nodes[full].state.revision == 2)
    world.run(SECOND)
    assert event_keys(world.call(full, "watch", revision=2)) == [b"k"]


def test_a_node_that_always_lags_a_little_keeps_its_watches() -> None:
    node = GatewayHarness()
    node.handle(LeaderAlive(0))
    node.send(operation("watch", revision=1, wait_ms=60_000), ttl_ms=61_000)
    for second in range(1, 10):
        node.wait(SECOND)
        node.handle(LeaderAlive(100 * second, lag=100))
    assert not node.responses
