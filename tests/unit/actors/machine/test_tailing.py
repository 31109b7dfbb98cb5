"""`dkvctl tail` inside a node: limits at the gateway; the log serves it after its writes; the state
machine answers one part per turn; and an entry that makes no sense harms nothing.
"""

from typing import Any

import msgpack
import pytest

from actors.log.log import Log
from actors.machine.tailing import EntryOutcomes, OpenTails, Tailing
from dkv.address import Instant, Local
from dkv.entries import Entry, Kind, pack_batch, pack_request
from dkv.errors import Code
from dkv.kv.state import EntryResults
from dkv.limits import OUTCOMES_MAX, TAIL_SHOW_US, TAILS_MAX, TAILS_PER_NAME_MAX
from dkv.messages import LogShown, Observe, ReadAnswered, ShowLog, Stop
from dkv.packing import pack
from dkv.wire.operations import operation
from tests.harness.gateway_harness import DONE, GatewayHarness
from tests.harness.replica import Replica, answers_of
from tests.harness.world import World

TAIL = operation("tail", wait_ms=1_000)


# -- the gateway -----------------------------------------------------------------------------------
def asked(front: GatewayHarness) -> list[Observe]:
    found = [letter for letter in front.inside if isinstance(letter, Observe)]
    front.inside.clear()
    return found


def test_the_tails_of_one_name_are_limited() -> None:
    front = GatewayHarness(secure=True)
    front.present("anna", "admin", "a")
    front.present("bert", "admin", "b")
    for _ in range(TAILS_PER_NAME_MAX + 1):
        front.send(TAIL, user="a")
    letters = asked(front)
    assert len(letters) == TAILS_PER_NAME_MAX
    (refused,) = front.told
    assert refused.outcome.code == "busy"
    words = refused.outcome.error["words"]  # type: ignore[index]
    assert "anna has 16 `tail` requests waiting at n1: end some of them" in words
    front.send(TAIL, user="b")
    assert len(asked(front)) == 1
    front.handle(ReadAnswered(letters[0].batch, 0, (DONE,)))
    front.send(TAIL, user="a")
    assert len(asked(front)) == 1


def test_the_tails_of_a_node_are_limited() -> None:
    front = GatewayHarness(secure=True)
    for number in range(TAILS_MAX + 1):
        name = f"user{number // 8}"
        front.present(name, "admin", name)
        front.send(TAIL, user=name)
    assert len(asked(front)) == TAILS_MAX
    assert "64 `tail` requests are waiting at n1" in front.told[-1].outcome.error["words"]  # type: ignore[index]


def test_only_an_admin_may_tail() -> None:
    front = GatewayHarness(secure=True)
    front.present("anna", "writer", "a")
    front.send(TAIL, user="a")
    assert front.error() == ("denied", "no")


def test_a_node_whose_disk_hangs_says_so_at_the_deadline() -> None:
    front = GatewayHarness()
    front.send(TAIL, ttl_ms=2_000)
    assert asked(front)[0].wait_ms == 1_000
    front.wait(2_000_000)
    assert front.error() == ("timeout", "no")
    front.send(TAIL)
    assert len(asked(front)) == 1


def test_waiting_tails_are_told_that_the_node_stops() -> None:
    front = GatewayHarness()
    front.send(TAIL)
    asked(front)
    front.handle(Stop())
    assert front.told[0].outcome.code == "stopping"


# -- the log ---------------------------------------------------------------------------------------
def test_tails_do_not_delay_writes_to_the_log() -> None:
    world = World(seed=1)
    leader = world.serve()
    log: Log = world.nodes[leader].actors.log  # type: ignore[union-attr]
    last, now = log._last.index, world.instant(world.nodes[leader])
    show = ShowLog(7, 0, 1, last, last, pack(TAIL), b"", ())
    held = [letter for letter in _write(world, leader) if letter is not None]
    out = log.handle([show, *held], now)
    assert [x for to, x in out if to is Local.MACHINE] == []
    assert log.deadline == 0
    (shown,) = [x for to, x in log.handle([], now) if to is Local.MACHINE]
    assert [e.index for e in shown.entries] == list(range(2, last + 1))
    busy = Instant(now.us + TAIL_SHOW_US, now.wall_ms)
    log.handle([show, *_write(world, leader)], now)
    assert any(to is Local.MACHINE for to, _x in log.handle(_write(world, leader), busy))


def test_entries_that_the_log_has_lost_since_are_not_looked_for() -> None:
    world = World(seed=2)
    log: Log = world.nodes[world.serve()].actors.log  # type: ignore[union-attr]
    last = log._last.index
    show = ShowLog(7, 0, last, last + 3, last, pack(TAIL), b"", ((last + 1, 1, 5, 0),))
    out = log.handle([show], Instant(world.now_us, 0))
    ((entries, saved_us),) = [(x.entries, x.saved_us) for to, x in out if to is Local.MACHINE]
    assert (entries, saved_us) == ((), (0,))


def _write(world: World, leader: str) -> list[Any]:
    """An empty Write, as consensus makes it."""
    raft = world.nodes[leader].raft
    raft.write()
    return [raft.out.pop()[1]]


# -- the state machine -----------------------------------------------------------------------------
def shown(*entries: Entry, commit: int = 0, wait_ms: int = 0, **fields: Any) -> LogShown:
    question = pack(operation("tail", **fields))
    known = msgpack.packb({"after_term": 0, "replaced": False})
    last = entries[-1].index if entries else 0
    moments, saved_us = tuple((e.index, e.term, 0, 0) for e in entries), (0,) * len(entries)
    return LogShown(1, wait_ms, 0, commit, question, known, moments, saved_us, 0, last, entries)


def entry(payload: bytes, kind: int = Kind.COMMANDS) -> Entry:
    return Entry(1, 1, kind, 0, 0, payload, bytes(8))


def told(*entries: Entry, **fields: Any) -> dict[str, Any]:
    return finished(Tailing(Replica().state, EntryOutcomes(0), shown(*entries, **fields), 0))


def finished(tailing: Tailing) -> dict[str, Any]:
    answer = None
    while answer is None:
        answer = tailing.step(Instant(0, 0))
    return answers_of(answer)[0].result  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    "payload",
    [
        *(b"", b"\xc1", b"\x94", msgpack.packb(7), msgpack.packb((1, 2))),
        *(msgpack.packb(("n", 1, 1, 5)), msgpack.packb(("n", 1, 1, "text"))),
        msgpack.packb((None, None, None, (None, 1, b"", b"\xc1", []))),
        msgpack.packb(("n", 1, 1, ((1, float("inf"), 1, 1, 1, 5),))),
        msgpack.packb(("n", 1, 1, (("a", 0, 0, 0, 0, ((), 7, [], [7, b"k"])),))),
    ],
)
def test_an_entry_that_makes_no_sense_is_shown_without_commands(payload: bytes) -> None:
    for kind in (Kind.COMMANDS, 99):
        for filters in ({}, {"prefix": b"k"}, {"author": "a"}, {"brief": True}):
            for item in told(entry(payload, kind), **filters)["items"]:
                assert all(row[0] == "unknown" for row in item.get("commands", ()))


def test_committed_entries_that_are_not_applied_yet_are_left_to_the_next_answer() -> None:
    found = told(entry(commands(2)), committed=True)
    assert (found["items"], found["after"]) == ((), 0)


def test_an_unknown_kind_is_shown_by_its_number() -> None:
    assert told(entry(b"", 99))["items"][0]["kind"] == "kind 99"


def test_an_entry_that_consensus_did_not_ask_for_is_left_to_the_next_answer() -> None:
    """It has replaced another one, so the entries that the reader has may be replaced, too."""
    letter = shown(entry(b""))._replace(entries=(entry(b"")._replace(term=2),))
    found = finished(Tailing(Replica().state, EntryOutcomes(0), letter, 0))
    assert (found["items"], found["after"]) == ((), 0)


def test_an_entry_is_not_settled_because_another_was_applied_in_its_place() -> None:
    state = Replica().state
    tailing = Tailing(state, EntryOutcomes(0), shown(entry(commands(2))), 0)
    state.apply(entry(commands(2))._replace(term=2))
    assert finished(tailing)["settled"] == 0


def test_an_entry_does_not_get_the_results_of_one_that_was_applied_in_its_place() -> None:
    state, outcomes = Replica().state, EntryOutcomes(0)
    tailing = Tailing(state, outcomes, shown(entry(commands(4))), 0)
    outcomes.keep(1, 2, state.apply(entry(commands(2))._replace(term=2)))
    assert [row[-1] for row in finished(tailing)["items"][0]["commands"]] == [None] * 4


def commands(count: int) -> bytes:
    request = pack_request("a", 0, 0, 0, (("put", b"k", b"v"),) * 2)
    return pack_batch("n1", 1, 1, (request,) * (count // 2))


def test_many_entries_are_shown_one_part_per_turn() -> None:
    state, tails = Replica().state, OpenTails()
    entries = [entry(commands(150))._replace(index=n) for n in range(1, 5)]
    for batch in (1, 2):
        letter = shown(*entries)._replace(batch=batch)
        tails.add(Tailing(state, EntryOutcomes(0), letter, 0))
    done = [tails.step(0, Instant(0, 0)) for _ in range(8)]
    assert done[:6] == [None] * 6
    assert [found and found[0] for found in done[6:]] == [1, 2]
    assert tails.due_us is None


def test_committed_entries_are_shown_when_applied_or_at_the_end_of_the_wait() -> None:
    state, tails = Replica().state, OpenTails()
    tails.add(Tailing(state, EntryOutcomes(0), shown(commit=5, wait_ms=400), 0))
    assert tails.step(4, Instant(0, 0)) is None
    assert tails.due_us == 400_000
    assert tails.step(4, Instant(400_000, 0)) is not None
    tails.add(Tailing(state, EntryOutcomes(0), shown(commit=5, wait_ms=400), 0))
    assert tails.step(5, Instant(0, 0)) is not None


def test_outcomes_are_remembered_up_to_a_bound() -> None:
    outcomes = EntryOutcomes(0)
    errors = ((1, int(Code.CONDITION_FAILED), 3),)
    answer = pack((errors, 9, (8, None, [2, False])))
    results = EntryResults("n1", 1, 1, (answer,) * 1_000, 3_000)
    for index in range(1, 100):
        outcomes.keep(index, 1, results)
    assert outcomes.of(1, 1) == []
    assert outcomes.of(99, 1) == [(8, "ok"), (9, "condition_failed"), (9, "ok")] * 1_000
    assert sum(kept.commands for kept in outcomes._kept.values()) <= OUTCOMES_MAX


def test_entries_without_commands_take_no_memory() -> None:
    outcomes = EntryOutcomes(0)
    for index in range(1, OUTCOMES_MAX + 2):
        outcomes.keep(index, 1, EntryResults("", 0, 0, (), 0))
    assert len(outcomes._kept) <= OUTCOMES_MAX
