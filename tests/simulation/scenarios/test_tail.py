"""`tail` shows the entries that a node has applied lately, each once and in order."""

from typing import Any

import pytest

from dkv.limits import MS, SECOND, TAIL_HISTORY_BYTES
from tests.simulation.scenarios.helpers import SHORT_LOG
from tests.simulation.scenarios.tail_reader import TailReader
from tests.support.seeds import seeds
from tests.support.simulator.world import World


def others(world: World, name: str) -> list[str]:
    return [n for n in world.names if n != name]


def indexes(page: dict[str, Any]) -> list[int]:
    return [item["index"] for item in page["items"]]


# -- new entries -------------------------------------------------------------
def test_a_put_is_shown_at_every_node_with_its_author_and_times() -> None:
    world = World(seed=1)
    leader = world.serve()
    asked = others(world, leader)[0]
    world.run(SECOND)
    readers = [TailReader(world, name) for name in world.names]
    for reader in readers:
        reader.read()
    assert world.put(asked, b"key", b"value").revision == 1
    for reader in readers:
        page = reader.read(wait_ms=1_000)
        (item,) = page["items"]
        assert item["commands"] == (("put", b"key", "insecure", 1, 5, 0, "ok"),)
        assert (item["origin"], item["kind"], item["count"]) == (asked, "commands", 1)
        assert item["saved_us"] >= 0
        assert 0 < item["committed_us"] <= item["applied_us"]
        assert 0 <= item["received"] - item["proposed"] < 10
        assert page["last"] == page["saved"] == page["applied"] == item["index"]
        assert (page["role"] == "leader", page["leader"]) == (reader.node == leader, leader)


def test_values_are_never_shown() -> None:
    world = World(seed=2)
    leader = world.serve()
    assert world.put(leader, b"key", b"secret").ok
    reply = world.wait_for_outcome(world.submit(leader, "tail", after=1))
    assert b"secret" not in repr(reply.result).encode()


def test_a_waiting_request_is_answered_when_an_entry_comes_or_its_wait_ends() -> None:
    world = World(seed=3)
    leader = world.serve()
    reader = TailReader(world, leader)
    reader.read()
    waits = reader.ask(wait_ms=2_000)
    world.run(700 * MS)
    began_us = world.now_us
    assert world.put(leader, b"k", b"v").ok
    assert len(reader.take(world.wait_for_outcome(waits))["items"]) == 1
    assert world.now_us - began_us < 100 * MS
    began_us = world.now_us
    assert reader.read(wait_ms=2_000)["items"] == ()
    assert 2_000 * MS <= world.now_us - began_us < 2_100 * MS


def test_a_request_never_waits_longer_than_its_deadline() -> None:
    world = World(seed=4)
    leader = world.serve()
    began_us = world.now_us
    request = world.submit(leader, "tail", {"ttl_ms": 1_500}, wait_ms=10_000)
    assert world.wait_for_outcome(request).ok
    assert 1_000 * MS <= world.now_us - began_us < 1_100 * MS


def test_an_entry_that_is_not_committed_is_only_counted() -> None:
    world = World(seed=17)
    leader = world.serve()
    reader = TailReader(world, leader)
    reader.read()
    world.partition(leader)
    put = world.submit(leader, "put", key=b"k", value=b"v")
    began_us = world.now_us
    assert reader.read(wait_ms=300)["items"] == ()
    assert world.now_us - began_us >= 300 * MS
    assert reader.page["last"] == reader.page["commit"] + 1
    world.heal()
    assert world.wait_for_outcome(put).ok
    assert reader.read(wait_ms=1_000)["applied"] == reader.page["after"]
    assert reader.commands == [("put", b"k", "insecure", 1, 1, 0, "ok")]


def test_a_request_beyond_the_end_of_the_log_waits_for_the_log() -> None:
    world = World(seed=18)
    leader = world.serve()
    reader = TailReader(world, leader)
    last = reader.read()["last"]
    reader.next = {"after": last + 2}
    waits = reader.ask(wait_ms=1_000)
    world.run(200 * MS)
    began_us = world.now_us
    for key in (b"1", b"2", b"3"):
        assert world.put(leader, key, b"").ok
    assert indexes(reader.take(world.wait_for_outcome(waits))) == [last + 3]
    assert world.now_us - began_us < 100 * MS


# -- the log changes -------------------------------------------------------------------------------
def test_an_entry_that_is_replaced_is_never_shown() -> None:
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
    assert [c[1] for c in reader.commands] == [b"before"]
    rest = others(world, old)
    world.run_until(lambda: any(world.nodes[n].is_leader for n in rest))
    new = next(n for n in rest if world.nodes[n].is_leader)
    assert world.put(new, b"kept", b"").ok
    world.heal()
    world.run(SECOND)
    page = reader.read()
    assert [c[1] for c in reader.commands] == [b"before", b"kept"]
    kept = reader.entries[page["items"][-1]["index"]]
    assert kept["received"] >= kept["proposed"]
    assert kept["saved_us"] > 0


def test_a_node_keeps_as_many_entries_as_fit_and_says_which_is_the_first() -> None:
    world = World(8, ["n1"])
    world.serve()
    for _ in range(20):
        assert world.put("n1", b"k", bytes(TAIL_HISTORY_BYTES // 16)).ok
    reader = TailReader(world, "n1")
    page = reader.read(after=2)
    while reader.read()["items"]:
        pass
    assert [*reader.entries] == list(range(page["first"], page["last"] + 1))
    assert len(reader.commands) == 15


def test_a_node_that_got_a_snapshot_reports_the_entries_that_it_lacks() -> None:
    world = World(seed=9, retention=SHORT_LOG)
    leader = world.serve()
    behind = others(world, leader)[0]
    reader = TailReader(world, behind)
    reader.read(after=1)
    world.partition(behind)
    for n in range(30):
        assert world.put(leader, b"%d" % n, b"").ok
    world.run(3 * SECOND)
    assert reader.read()["leader"] == ""  # a node answers even if it is cut off
    world.heal()
    commit = world.nodes[leader].raft.commit_index
    world.run_until(lambda: world.nodes[behind].state.applied_index >= commit)
    assert world.put(leader, b"after", b"").ok
    world.run(200 * MS)
    page = reader.read()
    assert page["first"] > 30
    assert indexes(page) == list(range(page["first"], page["last"] + 1))
    assert reader.commands[-1][1] == b"after"


def test_a_restarted_node_shows_what_it_has_applied_since() -> None:
    world = World(seed=10)
    leader = world.serve()
    asked = others(world, leader)[0]
    assert world.put(asked, b"before", b"v").ok
    world.run(3 * SECOND)  # state.db has it
    world.restart(asked)
    world.run(SECOND)
    assert world.put(asked, b"after", b"v").ok
    reader = TailReader(world, asked)
    reader.read(after=1)
    assert [command[1] for command in reader.commands] == [b"after"]


@pytest.mark.parametrize("seed", seeds(6))
def test_a_reader_ends_with_the_log_that_the_node_has(seed: int) -> None:
    """Leaders change, nodes crash and are cut off."""
    world = World(seed=seed, retention=SHORT_LOG)
    world.serve()
    readers = [TailReader(world, name) for name in world.names]
    waiting: dict[str, int] = {}
    for reader in readers:
        reader.read(after=1)
    for number in range(40):
        _disturb(world)
        for name in world.running():
            world.submit(name, "put", {"ttl_ms": 500}, key=b"%d" % number, value=b"v")
        world.run(world.random_int(20, 400) * MS)
        for reader in readers:
            _go_on(world, reader, waiting)
    world.heal()
    for name in world.names:
        if name not in world.running():
            world.start_node(name)
    world.run_until(world.is_serving)
    world.run(2 * SECOND)
    for reader in readers:
        while reader.read(wait_ms=0)["items"]:
            pass
        _compare(world, reader)


def _disturb(world: World) -> None:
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


def _go_on(world: World, reader: TailReader, waiting: dict[str, int]) -> None:
    """Ask again if the node has ended, because its requests ended with it."""
    request = waiting.pop(reader.node, 0)
    if world.get_outcome(request) is not None:
        reply = world.wait_for_outcome(request, 0)
        if reply.ok:
            reader.take(reply)
    if reader.node in world.running():
        waiting[reader.node] = reader.ask(wait_ms=world.rng.choice((0, 100, 1_000)))


def _compare(world: World, reader: TailReader) -> None:
    entries = world.nodes[reader.node].disk.entries
    page = reader.page
    assert {*range(max(page["first"], 2), page["last"] + 1)} <= reader.entries.keys()
    assert all(e["term"] == entries[i].term for i, e in reader.entries.items() if i in entries)
    assert all(e["applied_us"] is None or e["applied_us"] >= 0 for e in reader.entries.values())


# -- filters and pages -----------------------------------------------------------------------------
def test_filters_leave_out_commands_and_the_position_advances() -> None:
    world = World(seed=11)
    leader = world.serve()
    for key in (b"a/1", b"b/1", b"a/2"):
        assert world.put(leader, key, b"v").ok
    assert world.wait_for_outcome(world.submit(leader, "delete_range", start=b"a/", end=b"a0")).ok
    reader = TailReader(world, leader, prefix=b"a/")
    page = reader.read(after=1)
    assert [(c[0], c[1]) for c in reader.commands] == [
        ("put", b"a/1"),
        ("put", b"a/2"),
        ("delete_range", b"a/"),
    ]
    assert page["after"] == page["last"]
    assert TailReader(world, leader, author="nobody").read(after=1)["items"] == ()
    assert len(TailReader(world, leader, author="insecure").read(after=1)["items"]) == 4
    brief = TailReader(world, leader, prefix=b"b/", brief=True).read(after=1)["items"]
    assert [(i["count"], "commands" in i) for i in brief] == [(1, False)]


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
    assert [i for page in pages for i in page] == list(range(2, reader.page["last"] + 1))


def test_large_entries_come_one_at_a_time() -> None:
    world = World(seed=13)
    leader = world.serve()
    for n in range(3):
        assert world.put(leader, b"%d" % n, bytes(400_000)).ok
    reader = TailReader(world, leader)
    first = world.nodes[leader].raft.tail.last.index - 3
    assert [len(reader.read(after=first + n)["items"]) for n in range(4)] == [1, 1, 1, 0]


def test_a_refused_command_is_shown_with_its_error_code() -> None:
    world = World(seed=14)
    leader = world.serve()
    assert world.put(leader, b"k", b"v").ok
    refused = world.wait_for_outcome(world.submit(leader, "put", key=b"k", value=b"w", expected=7))
    assert refused.code == "condition_failed"
    reader = TailReader(world, leader)
    reader.read(after=1)
    assert reader.commands[-1] == ("put", b"k", "insecure", 1, 1, 0, "condition_failed")


def test_extreme_arguments_end_no_node() -> None:
    world = World(seed=15)
    leader = world.serve()
    largest = 2**63 - 1
    for after, term, settled in (
        (largest, 0, 0),
        (largest, 1, largest),
        (1, largest, 0),
        (1, 0, 3),
    ):
        fields = {"after": after, "after_term": term, "settled": settled}
        assert world.wait_for_outcome(world.submit(leader, "tail", **fields, wait_ms=10)).ok
    for wrong in ({"limit": 0}, {"limit": 257}, {"wait_ms": 10_001}, {"after": -1}, {"brief": 1}):
        assert world.wait_for_outcome(world.submit(leader, "tail", **wrong)).code == "bad_request"
    assert world.put(leader, b"k", b"v").ok


def test_a_stopping_node_answers_waiting_requests_at_once() -> None:
    world = World(seed=16)
    leader = world.serve()
    waits = TailReader(world, leader).ask(wait_ms=3_000)
    world.run(10 * MS)
    began_us = world.now_us
    world.stop(leader)
    assert world.wait_for_outcome(waits).code == "stopping"
    assert world.now_us - began_us < 2 * SECOND
