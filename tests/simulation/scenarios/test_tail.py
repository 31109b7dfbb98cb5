"""Tests the `tail` operation, which lists a node's recently applied entries once and in order."""

from typing import Any

import pytest

from dkv._limits import MS, SECOND
from dkv._protocol.results import CommandSummary, EntrySummary
from dkv_actors.core.kv.reads.tail import TAIL_HISTORY_BYTES
from tests.simulation.scenarios.helpers import SHORT_LOG
from tests.simulation.scenarios.tail_reader import TailReader
from tests.support.actors.entry_budget import MAX_KEYS, small_budget
from tests.support.protocol.requests import session_header
from tests.support.seeds import seeds
from tests.support.simulator.world import World


def other_nodes(world: World, name: str) -> list[str]:
    return [n for n in world.names if n != name]


def indexes(page: dict[str, Any]) -> list[int]:
    return [item["index"] for item in page["items"]]


def put_summary(key: bytes, value_bytes: int, code: str = "ok") -> CommandSummary:
    """Return how `tail` shows a put at revision 2 by a client without a certificate."""
    return CommandSummary(
        "put", key, author="insecure", revision=2, value_bytes=value_bytes, session=0, code=code
    )


# -- New entries -----------------------------------------------------------------------------------
def test_put_is_shown_at_every_node_with_its_author_and_times() -> None:
    world = World(seed=1)
    leader = world.serve()  # Start all nodes, and wait until they serve clients.
    follower = other_nodes(world, leader)[0]
    world.run(SECOND)
    readers = [TailReader(world, name) for name in world.names]
    for reader in readers:
        reader.read()
    assert world.put(follower, b"key", b"value").revision == 2
    for reader in readers:
        page = reader.read(wait_ms=1_000)
        (item,) = page["items"]
        assert EntrySummary.from_wire(item).commands == [put_summary(b"key", value_bytes=5)]
        # The origin is the node that received the request from the client.
        assert (item["proposer"], item["kind"], item["command_count"]) == (follower, "commands", 1)
        assert item["persisted_us"] >= 0
        assert 0 < item["committed_us"] <= item["applied_us"]
        assert 0 <= item["received_at_ms"] - item["timestamp_ms"] < 10
        assert (
            page["last_index"] == page["persisted_index"] == page["applied_index"] == item["index"]
        )
        assert (page["role"] == "leader", page["leader"]) == (reader.node == leader, leader)


def test_request_that_spans_entries_shows_each_operation_once() -> None:
    world = World(1, ["n1"])
    world.serve()
    keys = [b"%c%d" % (prefix, number) for prefix in b"abc" for number in range(MAX_KEYS)]
    world.call_many("n1", *[("put", key, b"") for key in keys])
    header = session_header(world.open_session("n1"))
    reader = TailReader(world, "n1")
    reader.after = world.nodes["n1"].state.applied_index
    prefixes = b"a", b"b", b"c"
    with small_budget():
        world.call_many("n1", *[("delete_range", key, key + b"~") for key in prefixes], **header)
    assert [item["command_count"] for item in reader.read()["items"]] == [1, 1, 1]
    assert [(each.key, each.code) for each in reader.commands] == [(key, "ok") for key in prefixes]


def test_values_are_never_shown() -> None:
    world = World(seed=2)
    leader = world.serve()
    assert world.put(leader, b"key", b"secret").ok
    reply = world.wait_for_outcome(world.submit(leader, "tail", after=1))
    assert b"secret" not in repr(reply.result).encode()


def test_long_poll_returns_on_new_entry_or_timeout() -> None:
    world = World(seed=3)
    leader = world.serve()
    reader = TailReader(world, leader)
    reader.read()
    request_id = reader.request_page(wait_ms=2_000)
    world.run(700 * MS)
    start_us = world.now_us
    assert world.put(leader, b"k", b"v").ok
    assert len(reader.record_page(world.wait_for_outcome(request_id))["items"]) == 1
    assert world.now_us - start_us < 100 * MS
    start_us = world.now_us
    assert reader.read(wait_ms=2_000)["items"] == ()
    assert 2_000 * MS <= world.now_us - start_us < 2_100 * MS


def test_request_never_waits_longer_than_its_deadline() -> None:
    world = World(seed=4)
    leader = world.serve()
    start_us = world.now_us
    request = world.submit(leader, "tail", {"ttl_ms": 1_500}, wait_ms=10_000)
    assert world.wait_for_outcome(request).ok
    assert 1_000 * MS <= world.now_us - start_us < 1_100 * MS


def test_uncommitted_entry_is_counted_but_not_shown() -> None:
    world = World(seed=17)
    leader = world.serve()
    reader = TailReader(world, leader)
    reader.read()
    world.partition(leader)
    put = world.submit(leader, "put", key=b"k", value=b"v")
    start_us = world.now_us
    assert reader.read(wait_ms=300)["items"] == ()
    assert world.now_us - start_us >= 300 * MS
    assert reader.page["last_index"] == reader.page["commit_index"] + 1
    world.heal()
    assert world.wait_for_outcome(put).ok
    assert reader.read(wait_ms=1_000)["applied_index"] == reader.page["after"]
    assert reader.commands == [put_summary(b"k", value_bytes=1)]


def test_request_beyond_end_of_log_waits_for_log() -> None:
    world = World(seed=18)
    leader = world.serve()
    reader = TailReader(world, leader)
    last = reader.read()["last_index"]
    reader.after = last + 2
    request_id = reader.request_page(wait_ms=1_000)
    world.run(200 * MS)
    start_us = world.now_us
    for key in (b"1", b"2", b"3"):
        assert world.put(leader, key, b"").ok
    assert indexes(reader.record_page(world.wait_for_outcome(request_id))) == [last + 3]
    assert world.now_us - start_us < 100 * MS


# -- The log changes -------------------------------------------------------------------------------
def test_entry_that_is_replaced_is_never_shown() -> None:
    world = World(seed=7)
    old = world.serve()
    reader = TailReader(world, old)
    assert world.put(old, b"before", b"").ok
    world.run(SECOND)
    reader.read(after=1)
    world.partition(old)
    for n in range(3):
        world.submit(old, "put", {"ttl_ms": 1_000}, key=b"lost %d" % n, value=b"v")
        world.run(50 * MS)
    reader.read(wait_ms=500)
    assert [command.key for command in reader.commands] == [b"before"]
    majority = other_nodes(world, old)
    world.run_until(lambda: any(world.nodes[name].is_leader for name in majority))
    new = next(name for name in majority if world.nodes[name].is_leader)
    assert world.put(new, b"kept", b"").ok
    world.heal()
    world.run(SECOND)
    page = reader.read()
    assert [command.key for command in reader.commands] == [b"before", b"kept"]
    entry = reader.entries[page["items"][-1]["index"]]
    assert entry["received_at_ms"] >= entry["timestamp_ms"]
    assert entry["persisted_us"] > 0


def test_history_is_bounded_and_reports_its_first_index() -> None:
    world = World(8, ["n1"])
    world.serve()
    for _ in range(20):
        assert world.put("n1", b"k", bytes(TAIL_HISTORY_BYTES // 16)).ok
    reader = TailReader(world, "n1")
    page = reader.read(after=2)
    while reader.read()["items"]:
        pass
    assert [*reader.entries] == list(range(page["first_index"], page["last_index"] + 1))
    assert len(reader.commands) == 15


def test_node_that_got_snapshot_reports_entries_that_it_lacks() -> None:
    world = World(seed=9, retention=SHORT_LOG)
    leader = world.serve()
    lagging = other_nodes(world, leader)[0]
    reader = TailReader(world, lagging)
    reader.read(after=1)
    world.partition(lagging)
    for n in range(30):
        assert world.put(leader, b"%d" % n, b"").ok
    world.run(3 * SECOND)
    assert reader.read()["leader"] == ""  # A partitioned node still responds.
    world.heal()
    commit_index = world.nodes[leader].raft.commit_index
    world.run_until(lambda: world.nodes[lagging].state.applied_index >= commit_index)
    assert world.put(leader, b"after", b"").ok
    world.run(200 * MS)
    page = reader.read()
    assert page["first_index"] > 30
    assert indexes(page) == list(range(page["first_index"], page["last_index"] + 1))
    assert reader.commands[-1].key == b"after"


def test_restarted_node_shows_only_entries_applied_since_restart() -> None:
    world = World(seed=10)
    leader = world.serve()
    follower = other_nodes(world, leader)[0]
    assert world.put(follower, b"before", b"v").ok
    world.run(3 * SECOND)  # Wait for the commit to state.db.
    world.restart(follower)
    world.run(SECOND)
    assert world.put(follower, b"after", b"v").ok
    reader = TailReader(world, follower)
    reader.read(after=1)
    assert [command.key for command in reader.commands] == [b"after"]


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(6))
def test_reader_matches_node_log_after_random_faults(seed: int) -> None:
    """Nodes crash and are partitioned, so leaders change."""
    world = World(seed=seed, retention=SHORT_LOG)
    world.serve()
    readers = [TailReader(world, name) for name in world.names]
    pending_requests: dict[str, int] = {}
    for reader in readers:
        reader.read(after=1)
    for number in range(40):
        _inject_random_fault(world)
        for name in world.running():
            world.submit(name, "put", {"ttl_ms": 500}, key=b"%d" % number, value=b"v")
        world.run(world.random_int(20, 400) * MS)
        for reader in readers:
            _poll_again(world, reader, pending_requests)
    world.heal()
    for name in world.names:
        if name not in world.running():
            world.start_node(name)
    world.run_until(world.is_serving)
    world.run(2 * SECOND)
    for reader in readers:
        while reader.read(wait_ms=0)["items"]:
            pass
        _check_against_log(world, reader)


def _inject_random_fault(world: World) -> None:
    name = world.rng.choice(world.names)
    match world.rng.randrange(6):
        case 0 if len(world.running()) == 3:
            world.crash(name)
        case 1:
            world.partition(world.leader() or name)
        case 2 | 3:
            world.heal()
        case 4:
            for down in set(world.names) - set(world.running()):
                world.start_node(down)
        case _:
            pass


def _poll_again(world: World, reader: TailReader, pending_requests: dict[str, int]) -> None:
    """Record the previous response, if any, and send a new request. A crash loses requests."""
    request = pending_requests.pop(reader.node, 0)
    if world.get_outcome(request) is not None:
        reply = world.wait_for_outcome(request, 0)
        if reply.ok:
            reader.record_page(reply)
    if reader.node in world.running():
        pending_requests[reader.node] = reader.request_page(
            wait_ms=world.rng.choice((0, 100, 1_000))
        )


def _check_against_log(world: World, reader: TailReader) -> None:
    entries = world.nodes[reader.node].disk.entries
    page = reader.page
    assert {*range(max(page["first_index"], 2), page["last_index"] + 1)} <= reader.entries.keys()
    assert all(
        entry["term"] == entries[i].term for i, entry in reader.entries.items() if i in entries
    )
    assert all(
        entry["applied_us"] is None or entry["applied_us"] >= 0 for entry in reader.entries.values()
    )


# -- Filters and pages -----------------------------------------------------------------------------
def test_filters_leave_out_commands_and_position_advances() -> None:
    world = World(seed=11)
    leader = world.serve()
    for key in (b"a/1", b"b/1", b"a/2"):
        assert world.put(leader, key, b"v").ok
    assert world.wait_for_outcome(world.submit(leader, "delete_range", start=b"a/", end=b"a0")).ok
    reader = TailReader(world, leader, prefix=b"a/")
    page = reader.read(after=1)
    assert [(command.op, command.key) for command in reader.commands] == [
        ("put", b"a/1"),
        ("put", b"a/2"),
        ("delete_range", b"a/"),
    ]
    assert page["after"] == page["last_index"]
    assert TailReader(world, leader, author="nobody").read(after=1)["items"] == ()
    assert len(TailReader(world, leader, author="insecure").read(after=1)["items"]) == 4
    # With `brief`, entries have only the number of their commands.
    brief = TailReader(world, leader, prefix=b"b/", brief=True).read(after=1)["items"]
    assert [(i["command_count"], i["commands"]) for i in brief] == [(1, ())]


def test_pages_have_at_most_limit_entries_and_no_gaps() -> None:
    world = World(seed=12)
    leader = world.serve()
    for n in range(10):
        assert world.put(leader, b"%d" % n, b"").ok
    reader = TailReader(world, leader, limit=3)
    pages = [indexes(reader.read(after=1))]
    while pages[-1]:
        assert len(pages[-1]) <= 3
        pages.append(indexes(reader.read()))
    assert [i for page in pages for i in page] == list(range(2, reader.page["last_index"] + 1))


def test_large_entries_come_one_at_time() -> None:
    world = World(seed=13)
    leader = world.serve()
    for n in range(3):
        assert world.put(leader, b"%d" % n, bytes(400_000)).ok
    reader = TailReader(world, leader)
    first = world.nodes[leader].raft.log.last.index - 3
    assert [len(reader.read(after=first + n)["items"]) for n in range(4)] == [1, 1, 1, 0]


def test_rejected_command_is_shown_with_its_error_code() -> None:
    world = World(seed=14)
    leader = world.serve()
    assert world.put(leader, b"k", b"v").ok
    rejection = world.wait_for_outcome(
        world.submit(leader, "put", key=b"k", value=b"w", expected=7)
    )
    assert rejection.code == "condition_failed"
    reader = TailReader(world, leader)
    reader.read(after=1)
    assert reader.commands[-1] == put_summary(b"k", value_bytes=1, code="condition_failed")


def test_extreme_arguments_do_not_crash_node() -> None:
    world = World(seed=15)
    leader = world.serve()
    largest = 2**63 - 1
    for after in (1, largest):
        assert world.wait_for_outcome(world.submit(leader, "tail", after=after, wait_ms=10)).ok
    for invalid_fields in (
        {"limit": 0},
        {"limit": 257},
        {"wait_ms": 10_001},
        {"after": -1},
        {"brief": 1},
    ):
        assert (
            world.wait_for_outcome(world.submit(leader, "tail", **invalid_fields)).code
            == "bad_request"
        )
    assert world.put(leader, b"k", b"v").ok


def test_stopping_node_fails_long_polls_immediately() -> None:
    world = World(seed=16)
    leader = world.serve()
    request_id = TailReader(world, leader).request_page(wait_ms=3_000)
    world.run(10 * MS)
    start_us = world.now_us
    world.stop(leader)
    assert world.wait_for_outcome(request_id).code == "stopping"
    assert world.now_us - start_us < 2 * SECOND
