"""The client without its sockets: where requests go, when they are repeated, and how calls end."""

import gc
import weakref
from random import Random
from typing import Any

import pytest

from dkv.client.grouping import CallResult
from dkv.errors import (
    Code,
    ConditionFailed,
    Denied,
    Rejected,
    RequestError,
    Unavailable,
    Uncertain,
)
from dkv.limits import CLIENT_WINDOW_BYTES, KIB, MIB, MS, SECOND, SEQUENCE_WINDOW
from dkv.packing import pack
from tests.support.client_harness import NODES, ClientHarness, build_error, build_reply


# -- answers -------------------------------------------------------------------------------------
def test_a_write_opens_a_session_first_and_is_numbered_in_it() -> None:
    table = ClientHarness()
    assert table.put().sequence_numbers == (7, 1, 1)
    assert table.put().sequence_numbers == (7, 2, 1)
    assert table.outcomes == []


def test_an_answer_reaches_its_request_once() -> None:
    table = ClientHarness()
    sent = table.put()
    table.respond(sent)
    table.respond(sent)
    table.wait(60 * SECOND)
    assert len(table.outcomes) == 1
    assert table.outcomes[0][0] is not None
    assert table.sent == []


def test_a_value_that_cannot_be_packed_raises_at_once_and_leaves_nothing_behind() -> None:
    table = ClientHarness()
    table.respond(table.put())
    with pytest.raises(TypeError):
        table.retries.start(("put", b"k", object()), print, 1 * SECOND)
    sent = table.put()
    assert (sent.sequence_numbers, sent.op[2]) == ((7, 2, 2), b"v")


def test_an_answered_call_is_not_kept_until_its_deadline() -> None:
    table = ClientHarness()
    gc.disable()
    try:
        call = weakref.ref(table.start("get"))
        table.respond(table.take("get"), None)
        assert call() is None
    finally:
        gc.enable()
    table.start("get")  # a call that still waits is not forgotten
    table.wait(60 * SECOND)
    assert len(table.sent) > 1
    assert len(table.outcomes) == 2


def test_lowest_follows_the_answered_writes() -> None:
    table = ClientHarness()
    first = table.put()
    second = table.put()
    table.respond(second)
    assert table.put().sequence_numbers == (7, 3, 1)
    table.respond(first)
    assert table.put().sequence_numbers == (7, 4, 3)


def test_large_writes_wait_for_room_in_the_window_of_bytes() -> None:
    table = ClientHarness()
    table.respond(table.put())
    for _ in range(40):
        table.start("put", value=bytes(MIB - KIB))
    for left in range(40, 0, -1):
        assert len(table.sent) == min(left, CLIENT_WINDOW_BYTES // MIB)
        table.respond(table.take("put"))
    assert [error for _answer, error in table.outcomes] == [None] * 41


def test_the_session_window_is_not_exceeded() -> None:
    table = ClientHarness()
    sent = [table.put() for _ in range(SEQUENCE_WINDOW)]
    table.start("put")
    assert table.sent == []
    table.respond(sent[1])
    assert table.sent == []
    table.respond(sent[0])
    assert table.take("put").sequence_numbers == (7, SEQUENCE_WINDOW + 1, 3)


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        b"\xdd\xff\xff\xff\xff",
        pack(7),
        pack((3, (1, 0, None, 1, (1,)))),
        pack({2: 2}),
    ],
)
def test_a_malformed_message_is_dropped(frame: bytes) -> None:
    table = ClientHarness()
    sent = table.put()
    table.send_frame(sent.endpoint, frame)
    assert table.outcomes == []
    table.respond(sent)
    assert len(table.outcomes) == 1


@pytest.mark.parametrize(
    "told",
    [
        (),
        (0, None, 1),
        (0, None, 1, 7),
        (-1, None, 1, (1,)),
        (1, None, 1, (1,)),
        (0, None, 1, (1, 1)),
        (True, None, 1, (1,)),
        ("0", None, 1, (1,)),
        (0, "no", 1, (1,)),
        (0, ("no",), 1, (None,)),
        (0, ({"place": "0", "code": "busy"},), 1, (None,)),
        (0, 7, 1, (None,)),
    ],
)
def test_a_malformed_reply_is_dropped_and_its_neighbours_are_not(told: tuple[Any, ...]) -> None:
    table = ClientHarness(1)
    table.respond(table.put())
    one = table.put()
    other = table.put()
    bad = one.message.id, *told
    table.send_replies(0, bad, 7, build_reply(other, 5), ("x", *told), (12345, 0, None, 1, (1,)))
    assert [answer and answer[0] for answer, _error in table.outcomes] == [1, 5]
    table.respond(one)
    assert len(table.outcomes) == 3


def test_additions_of_a_later_version_are_ignored() -> None:
    table = ClientHarness(1)
    sent = table.put()
    table.send_replies(0, (*build_reply(sent, 5), None, "new"))
    assert table.outcomes == [((5, 9, "n1"), None)]


# -- retries --------------------------------------------------------------------------------------
def test_after_silence_another_node_is_asked_with_the_same_sequence() -> None:
    table = ClientHarness()
    first = table.put()
    table.wait(2 * SECOND)
    again = table.take("put")
    assert again.endpoint != first.endpoint
    assert again.sequence_numbers == first.sequence_numbers
    assert again.op == first.op
    assert again.message.id != first.message.id
    table.respond(first)  # late, but still valid
    assert table.outcomes[0][0] is not None


def test_a_lost_connection_counts_as_silence() -> None:
    table = ClientHarness()
    first = table.put()
    table.disconnect(first.endpoint)
    again = table.take("put")
    assert again.endpoint != first.endpoint
    assert again.sequence_numbers == first.sequence_numbers


def test_a_definitely_refused_write_is_sent_again() -> None:
    table = ClientHarness()
    first = table.put()
    table.reject(first, Code.NO_LEADER)
    assert table.sent == []
    table.wait(1 * SECOND)
    again = table.take("put")
    assert again.sequence_numbers == first.sequence_numbers
    table.respond(again)
    assert table.outcomes[0][0] is not None


def test_a_refusal_that_no_retry_can_change_is_passed_on() -> None:
    table = ClientHarness()
    table.respond(table.put(), Code.CONDITION_FAILED)
    assert isinstance(table.error, ConditionFailed)
    table.wait(60 * SECOND)
    assert table.sent == []


def test_nothing_is_sent_after_the_deadline() -> None:
    table = ClientHarness()
    table.put()
    table.wait(60 * SECOND)
    count = len(table.sent)
    assert count >= 2
    assert all(s.message.ttl_ms <= 5_000 for s in table.sent)
    assert isinstance(table.error, Uncertain)
    assert (len(table.outcomes), table.error.code) == (1, Code.TIMEOUT)


def test_each_attempt_says_how_much_time_is_left() -> None:
    table = ClientHarness()
    assert table.put().message.ttl_ms == 5_000
    table.wait(2 * SECOND)
    assert table.take("put").message.ttl_ms == 3_500


def test_large_puts_are_sent_again_only_after_their_bytes_had_time() -> None:
    table = ClientHarness()
    table.respond(table.put())
    table.sent.clear()
    for _ in range(15):
        table.start("put", 60 * SECOND, value=bytes(1 << 20))
    table.wait(3 * SECOND)
    assert len(table.sent) < 25  # each was sent twice by then
    table.wait(5 * SECOND)
    assert len(table.sent) >= 30
    for sent in table.sent:
        table.respond(sent)
    table.sent.clear()
    table.start("put")
    table.wait(1_600 * MS)
    assert len(table.sent) == 2


def test_a_pipe_that_is_full_is_tried_again() -> None:
    table = ClientHarness()
    table.respond(table.put())
    table.full = True
    table.start("put")
    assert table.sent == []
    table.full = False
    table.wait(100 * MS)
    assert table.take("put").sequence_numbers == (7, 2, 2)


# -- outcomes -------------------------------------------------------------------------------------
def test_a_refusal_is_definite_only_if_every_attempt_was_refused() -> None:
    table = ClientHarness()
    sent = table.put()
    while True:
        table.reject(sent, Code.NO_LEADER)
        table.wait(600 * MS)
        if table.outcomes:
            break
        sent = table.take("put")
    assert isinstance(table.error, Unavailable)
    assert (table.error.code, table.error.applied) == (Code.NO_LEADER, "no")


def test_one_silence_makes_a_later_refusal_uncertain() -> None:
    table = ClientHarness()
    table.put()
    table.wait(1_600 * MS)
    table.reject(table.take("put"), Code.TOO_LARGE)
    assert isinstance(table.error, Uncertain)
    assert (table.error.code, table.error.applied) == (Code.TOO_LARGE, "unknown")


def test_one_unknown_attempt_makes_the_outcome_unknown() -> None:
    table = ClientHarness()
    table.reject(table.put(), Code.TIMEOUT, "unknown")
    table.wait(10 * MS)
    for _ in range(40):
        if table.outcomes:
            break
        if table.sent:
            table.reject(table.take("put"), Code.NO_LEADER)
        table.wait(600 * MS)
    assert isinstance(table.error, Uncertain)
    assert (table.error.code, table.error.applied) == (Code.TIMEOUT, "unknown")


def test_an_answer_of_the_state_machine_settles_earlier_attempts_too() -> None:
    table = ClientHarness()
    table.put()
    table.wait(1_600 * MS)
    table.respond(table.take("put"), Code.CONDITION_FAILED)
    assert isinstance(table.error, ConditionFailed)


def test_a_result_after_an_unknown_is_a_result() -> None:
    table = ClientHarness()
    table.reject(table.put(), Code.TIMEOUT, "unknown")
    table.wait(10 * MS)
    table.respond(table.take("put"))
    assert table.outcomes[0][1] is None


def test_a_write_that_reached_no_node_is_definitely_not_applied() -> None:
    table = ClientHarness()
    table.respond(table.put())
    for endpoint in range(3):
        table.disconnect(endpoint, "nothing answers there")
    table.start("put")
    table.wait(6 * SECOND)
    assert isinstance(table.error, Unavailable)
    assert "nothing answers there" in str(table.error)


def test_a_change_without_a_session_is_sent_again_only_after_a_definite_refusal() -> None:
    table = ClientHarness()
    table.start("leader_transfer")
    first = table.take("leader_transfer")
    assert first.sequence_numbers[:2] == (0, 0)
    table.reject(first, Code.NO_LEADER)
    table.wait(600 * MS)
    table.disconnect(table.take("leader_transfer").endpoint)
    assert isinstance(table.error, Uncertain)
    table.wait(60 * SECOND)
    assert table.sent == []


def test_a_change_without_a_session_is_not_sent_again_after_an_unknown() -> None:
    table = ClientHarness()
    table.start("leader_transfer")
    table.reject(table.take("leader_transfer"), Code.TIMEOUT, "unknown")
    assert isinstance(table.error, Uncertain)
    table.wait(60 * SECOND)
    assert table.sent == []


def test_a_read_may_be_repeated_and_is_never_uncertain() -> None:
    table = ClientHarness()
    table.start("get")
    table.wait(60 * SECOND)
    assert len(table.sent) >= 2
    assert isinstance(table.error, Unavailable)


# -- the session ---------------------------------------------------------------------------------
def test_a_first_attempt_that_a_lost_session_refused_is_repeated_in_a_new_session() -> None:
    """This happens after the machine was suspended: the client's clock stood still meanwhile."""
    table = ClientHarness()
    table.reject(table.put(), Code.SESSION_LOST)
    table.open_session(session=8)
    again = table.take("put")
    assert again.sequence_numbers == (8, 1, 1)
    table.respond(again)
    assert table.outcomes[0][0] is not None


def test_a_write_that_loses_session_after_session_is_refused_in_the_end() -> None:
    table = ClientHarness()
    sent = table.put()
    for session in range(8, 12):
        table.reject(sent, Code.SESSION_LOST)
        table.open_session(session)
        sent = table.take("put")
    table.reject(sent, Code.SESSION_LOST)
    assert (table.error.code, table.error.applied) == (Code.SESSION_LOST, "no")
    assert table.sent == []


def test_a_write_that_gets_no_session_in_time_is_definitely_not_applied() -> None:
    table = ClientHarness()
    table.reject(table.put(), Code.SESSION_LOST)
    table.wait(60 * SECOND)
    assert table.error.applied == "no"


def test_too_many_sessions_is_reported_at_once() -> None:
    """Each attempt would cost an entry in every log, and only a person can help."""
    table = ClientHarness()
    table.start("put")
    table.reject(table.take("open_session"), Code.SESSIONS_FULL)
    assert (table.error.code, table.sent) == (Code.SESSIONS_FULL, [])


@pytest.mark.parametrize("code", [Code.DISK_LOW, Code.QUOTA])
def test_a_lack_of_space_is_reported_after_five_tries_not_at_the_deadline(code: Code) -> None:
    table = ClientHarness()
    table.reject(table.put(), code)
    for _ in range(4):
        table.wait(500 * MS)
        table.reject(table.take("put"), code)
    assert (table.error.code, table.error.applied, table.sent) == (code, "no", [])


def test_a_lost_session_leaves_a_retry_unknown() -> None:
    table = ClientHarness()
    table.put()
    table.wait(1_600 * MS)
    table.reject(table.take("put"), Code.SESSION_LOST)
    assert isinstance(table.error, Uncertain)
    assert table.error.code is Code.SESSION_LOST


def test_a_write_that_may_have_arrived_is_never_sent_in_a_second_session() -> None:
    """Two writes are under way.

    One of them hears that the session is lost; the other one goes on.
    """
    table = ClientHarness()
    lost = table.put()
    silent = table.put()
    table.reject(lost, Code.SESSION_LOST)
    table.open_session(session=8)
    assert table.take("put").sequence_numbers == (8, 1, 1)
    table.wait(1_600 * MS)
    again = [s for s in table.sent if s.name == "put"]
    assert {s.sequence_numbers[:2] for s in again} == {silent.sequence_numbers[:2], (8, 1)}
    table.reject(
        next(s for s in again if s.sequence_numbers[:2] == silent.sequence_numbers[:2]),
        Code.SESSION_LOST,
    )
    assert isinstance(table.error, Uncertain)


def test_an_answer_of_an_old_session_settles_nothing_in_the_new_one() -> None:
    table = ClientHarness()
    lost = table.put()
    late = table.put()
    table.reject(lost, Code.SESSION_LOST)
    table.open_session(session=8)
    assert [table.take("put").sequence_numbers, table.put().sequence_numbers] == [
        (8, 1, 1),
        (8, 2, 1),
    ]
    table.respond(late)
    assert table.put().sequence_numbers == (8, 3, 1)


def test_an_idle_session_is_not_trusted_after_half_its_life() -> None:
    table = ClientHarness()
    table.respond(table.put())
    table.wait(299 * SECOND)
    table.start("put")
    table.respond(table.take("put"))
    table.wait(301 * SECOND)
    table.start("put")
    assert table.take().name == "open_session"


def test_writes_that_wait_in_vain_for_a_session_are_definitely_not_applied() -> None:
    table = ClientHarness()
    table.start("put")
    table.start("put")
    table.wait(60 * SECOND)
    assert len(table.outcomes) == 2
    assert {type(error) for _answer, error in table.outcomes} == {Unavailable}


# -- the choice of a node -------------------------------------------------------------------------
def test_a_hint_sends_the_next_attempt_to_the_leader() -> None:
    table = ClientHarness()
    table.reject(table.put(), Code.NOT_LEADER, leader="n2")
    table.wait(600 * MS)
    assert NODES[table.take("put").endpoint] == "n2"
    for _ in range(3):
        sent = table.put()
        assert NODES[sent.endpoint] == "n2"
        table.respond(sent)


def test_reads_are_spread_over_the_nodes() -> None:
    table = ClientHarness()
    for _ in range(6):
        table.start("get")
    assert sorted(s.endpoint for s in table.sent) == [0, 0, 1, 1, 2, 2]


@pytest.mark.parametrize(("is_serializable", "nodes"), [(False, {"n2"}), (True, set(NODES))])
def test_only_a_linearizable_get_prefers_the_leader(is_serializable: bool, nodes: set[str]) -> None:
    table = ClientHarness()
    table.retries.nodes.leader = "n2"
    for _ in range(6):
        table.retries.start(("get", b"k", is_serializable), lambda *_: None, 5 * SECOND)
        table.flush()
    assert {NODES[sent.endpoint] for sent in table.sent} == nodes


def test_a_leader_that_gave_no_answer_is_not_preferred() -> None:
    table = ClientHarness()
    table.retries.nodes.leader = "n2"
    table.start("get")
    assert NODES[table.take("get").endpoint] == "n2"
    table.wait(2 * SECOND)
    table.respond(table.take("get"), None)
    for _ in range(3):
        table.start("get")
    assert {NODES[sent.endpoint] for sent in table.sent} == set(NODES) - {"n2"}


def test_writes_avoid_a_leader_for_a_while_after_it_timed_out() -> None:
    table = ClientHarness()
    table.leader = "n2"
    table.retries.nodes.leader = "n2"
    assert NODES[table.put().endpoint] == "n2"
    table.wait(2 * SECOND)
    table.respond(table.take("put"))
    table.retries.nodes.leader = "n2"  # the other nodes still name it
    for _ in NODES:
        sent = table.put()
        assert NODES[sent.endpoint] != "n2"
        table.respond(sent)
    table.wait(6 * SECOND)
    assert NODES[table.put().endpoint] == "n2"


def test_a_request_for_one_node_goes_only_there() -> None:
    table = ClientHarness()
    table.disconnect(1)
    table.start("status", only=1)
    assert table.sent == []
    table.connect(1)
    assert table.take("status").endpoint == 1
    table.wait(2 * SECOND)
    assert {s.endpoint for s in table.sent} == {1}


def test_each_new_connection_is_asked_for_the_members() -> None:
    table = ClientHarness(2, silent=True)
    assert [(s.name, s.endpoint) for s in table.sent] == [("members", 0), ("members", 1)]
    members = [{"name": n, "client_address": f"{n}:3000"} for n in NODES]
    table.respond(table.take("members"), {"node": "n1", "leader": "n2", "members": members})
    assert table.retries.nodes.leader == "n2"
    assert table.retries.discovered_addresses == ["n1:3000", "n2:3000", "n3:3000"]
    table.respond(table.take("members"), {"node": "n2", "leader": "n2", "members": members})
    assert [table.put().endpoint for _ in range(4)] == [1] * 4


def test_another_node_may_answer_after_a_connection_has_ended() -> None:
    table = ClientHarness(1, silent=True)
    table.respond(table.take("members"), {"node": "n1", "leader": "", "members": ()})
    table.respond(table.put())
    table.disconnect(0)
    table.connect(0)
    asked = table.take("members")
    table.respond(table.put())
    table.respond(asked, {"node": "n9", "leader": "", "members": ()})
    table.respond(table.put())
    assert [answer and answer[2] for answer, _error in table.outcomes] == ["n1", "", "n9"]


def test_a_node_that_did_not_tell_its_name_is_asked_again_first() -> None:
    table = ClientHarness(silent=True)
    for _ in range(3):
        asked = table.take("members")
        if asked.endpoint != 1:
            told = {"node": NODES[asked.endpoint], "leader": "", "members": ()}
            table.respond(asked, told)
    for _ in range(5):
        table.wait(6 * SECOND)
        table.sent.clear()
        table.start("get")
        assert {s.endpoint for s in table.sent if s.name == "members"} == {1}


def test_a_client_in_use_asks_for_the_leader_now_and_then() -> None:
    table = ClientHarness()
    table.leader = "n3"
    assert table.retries.nodes.leader == ""
    table.respond(table.put())
    table.wait(6 * SECOND)
    table.respond(table.put())
    assert table.retries.nodes.leader == "n3"


# -- certificates --------------------------------------------------------------------------------
def test_a_certificate_is_shown_before_the_first_request_of_a_connection() -> None:
    table = ClientHarness(1, certificate=b"text")
    table.start("get")
    shown = table.take("present")
    assert (shown.op, len(shown.message.ops)) == (("present", b"text"), 1)
    table.respond(table.take("get"), None)
    table.start("get")
    table.respond(table.take("get"), None)
    table.disconnect(0)
    table.connect(0)
    table.start("get")
    assert [s.name for s in table.sent] == ["present", "get"]


def test_a_certificate_is_shown_again_on_request_and_the_call_succeeds() -> None:
    table = ClientHarness(1, certificate=b"text")
    table.start("put")
    assert table.take("present").name == "present"
    table.open_session()
    table.reject(table.take("put"), Code.CERTIFICATE_NEEDED)
    assert [s.name for s in table.sent] == ["present", "put"]
    table.take()
    again = table.take("put")
    assert again.sequence_numbers == (7, 1, 1)
    table.respond(again)
    assert table.outcomes[-1][1] is None


def test_a_node_that_keeps_asking_for_the_certificate_is_given_up() -> None:
    table = ClientHarness(1, certificate=b"text")
    table.start("get")
    for _ in range(50):
        asked = [s for s in table.sent if s.name == "get"]
        table.sent.clear()
        for sent in asked:
            table.reject(sent, Code.CERTIFICATE_NEEDED)
        table.wait(600 * MS)
    assert isinstance(table.error, Denied)


@pytest.mark.parametrize("calls", [1, 2, 3, 8])
def test_all_calls_under_way_learn_that_the_certificate_has_expired(calls: int) -> None:
    """The node answers in order, and the client may send after each answer."""
    table = ClientHarness(1, certificate=b"text")
    table.respond(table.take("present"), {})
    for _ in range(calls):
        table.start("get")
    presented = 0
    while table.sent:
        sent = table.take()
        is_present = sent.name == "present"
        presented += is_present
        table.reject(sent, Code.CERTIFICATE_EXPIRED if is_present else Code.CERTIFICATE_NEEDED)
    codes = [error and error.code for _answer, error in table.outcomes]
    assert (codes, presented) == ([Code.CERTIFICATE_EXPIRED] * calls, 1)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("seed", range(20))
def test_steady_calls_learn_without_a_pause_that_the_certificate_has_expired(
    nodes: int, seed: int
) -> None:
    """Each node answers in order. Calls begin, and nodes take turns, at random."""
    table = ClientHarness(nodes, certificate=b"text")
    rng = Random(seed)
    while table.sent:
        table.respond(table.take("present"), {})
    table.respond(table.put())
    table.outcomes.clear()
    begun = 0
    while begun < 100 or table.sent:
        if begun < 100 and (not table.sent or rng.random() < 0.3):
            table.start(rng.choice(("get", "put")))
            begun += 1
            continue
        endpoint = rng.choice(table.sent).endpoint
        sent = next(each for each in table.sent if each.endpoint == endpoint)
        table.sent.remove(sent)
        is_present = sent.name == "present"
        table.reject(sent, Code.CERTIFICATE_EXPIRED if is_present else Code.CERTIFICATE_NEEDED)
    told = [error and (error.code, error.applied) for _answer, error in table.outcomes]
    assert told == [(Code.CERTIFICATE_EXPIRED, "no")] * begun


@pytest.mark.parametrize("nodes", [1, 2, 3])
@pytest.mark.parametrize("mend", ["the files are renewed", "the nodes' clocks are set"])
def test_calls_succeed_again_once_the_certificate_is_valid(nodes: int, mend: str) -> None:
    """Busy nodes answer in any order, and sometimes have no room for a `present`."""
    for seed in range(50):
        table = ClientHarness(nodes, certificate=b"old")
        rng = Random(seed)
        while table.sent:
            table.respond(table.take("present"), {})
        table.respond(table.put())
        assert outcomes_at_busy_nodes(table, rng, valid=b"") == {Code.CERTIFICATE_EXPIRED}, seed
        if mend == "the files are renewed":
            table.renewed_certificate = valid = b"new"
        else:
            valid = b"old"
            table.wait(SECOND)
        assert outcomes_at_busy_nodes(table, rng, valid) == {None}, seed


def outcomes_at_busy_nodes(table: ClientHarness, rng: Random, valid: bytes) -> set[Code | None]:
    """Make five calls at nodes that accept only the certificate `valid`; return their errors."""
    table.outcomes.clear()
    for _ in range(5):
        table.start(rng.choice(("get", "put")), timeout_us=60 * SECOND)
    knowing = set()
    while table.sent or len(table.outcomes) < 5:
        if not table.sent:
            table.wait(10 * MS)
            continue
        sent = table.sent.pop(rng.randrange(len(table.sent)))
        if sent.name != "present" and sent.endpoint in knowing:
            table.respond(sent)
        elif sent.name != "present":
            table.reject(sent, Code.CERTIFICATE_NEEDED)
        elif rng.random() < 0.2:
            table.reject(sent, Code.BUSY)
        elif sent.op[1] == valid:
            knowing.add(sent.endpoint)
            table.respond(sent, {})
        else:
            table.reject(sent, Code.CERTIFICATE_EXPIRED)
    return {error and error.code for _answer, error in table.outcomes}


@pytest.mark.parametrize("code", [Code.CERTIFICATE_EXPIRED, Code.DENIED])
def test_a_refused_certificate_is_presented_once_a_second(code: Code) -> None:
    table = ClientHarness(1, certificate=b"text")
    presented = 0
    for _ in range(30):
        table.start("get")
        while table.sent:
            sent = table.take()
            presented += sent.name == "present"
            is_told_why = sent.name == "present" or code is Code.DENIED
            table.reject(sent, code if is_told_why else Code.CERTIFICATE_NEEDED)
        assert table.error.code is code
        table.wait(100 * MS)
    assert presented == 3


@pytest.mark.parametrize("nodes", [1, 2])
def test_a_write_that_follows_a_refused_certificate_may_still_be_executed(nodes: int) -> None:
    """Another program has the same key, and shows a renewed certificate between the two."""
    table = ClientHarness(nodes, certificate=b"text")
    shown = [table.take("present") for _ in range(nodes)]
    write = table.put()
    table.reject(shown[write.endpoint], Code.CERTIFICATE_EXPIRED)
    assert (table.outcomes, table.sent) == ([], [])
    table.respond(write)
    assert [error for _answer, error in table.outcomes] == [None]


@pytest.mark.parametrize("calls", [1, 2, 8])
@pytest.mark.parametrize("times", range(8))
def test_calls_succeed_however_often_a_node_forgets_the_certificate(calls: int, times: int) -> None:
    table = ClientHarness(1, certificate=b"text")
    table.respond(table.take("present"), {})
    for _ in range(calls):
        table.start("get")
    presented = 0
    while len(table.outcomes) < calls:
        if not table.sent:
            table.wait(10 * MS)
        elif (sent := table.take()).name == "present":
            presented += 1
            table.respond(sent, {})
        elif presented <= times:
            table.reject(sent, Code.CERTIFICATE_NEEDED)
        else:
            table.respond(sent, None)
    assert [error for _answer, error in table.outcomes] == [None] * calls
    assert presented == times + 1


def test_a_refused_certificate_ends_the_calls_sent_with_it() -> None:
    table = ClientHarness(1, certificate=b"text")
    table.start("get")
    table.reject(table.take("present"), Code.CERTIFICATE_EXPIRED)
    assert isinstance(table.error, Denied)
    assert table.error.code is Code.CERTIFICATE_EXPIRED


@pytest.mark.parametrize("code", [Code.CERTIFICATE_NEEDED, Code.DENIED])
def test_a_write_without_an_answer_stays_uncertain_if_its_retry_is_denied(code: Code) -> None:
    table = ClientHarness(1, certificate=b"text")
    table.respond(table.take("present"), {})
    table.put()
    table.disconnect(0)
    table.connect(0)
    table.reject(table.take("present"), Code.DENIED)
    table.reject(table.take("put"), code)
    assert (type(table.error), table.error.code) == (Uncertain, Code.DENIED)


def test_a_node_whose_clock_is_wrong_does_not_speak_for_the_others() -> None:
    table = ClientHarness(2, certificate=b"text")
    shown = [table.take("present"), table.take("present")]
    table.start("get")
    asked = table.take("get")
    table.reject(shown[asked.endpoint], Code.CERTIFICATE_EXPIRED)
    table.reject(asked, Code.CERTIFICATE_NEEDED)
    again = table.take("get")
    assert again.endpoint != asked.endpoint
    table.respond(again, None)
    assert table.outcomes[0][0] is not None


def test_a_certificate_that_expires_ends_no_call_that_was_sent_before() -> None:
    table = ClientHarness(1, certificate=b"text")
    table.respond(table.take("present"), {})
    early = table.put()
    table.start("get")
    table.reject(table.take("get"), Code.CERTIFICATE_NEEDED)
    table.reject(table.take("present"), Code.CERTIFICATE_EXPIRED)
    assert [type(error) for _answer, error in table.outcomes] == [Denied]
    table.respond(early)
    assert len(table.outcomes) == 2


def test_a_renewed_certificate_is_used_once_the_old_one_is_refused() -> None:
    table = ClientHarness(1, certificate=b"old")
    table.start("get")
    table.renewed_certificate = b"new"
    table.reject(table.take("present"), Code.CERTIFICATE_EXPIRED)
    table.reject(table.take("get"), Code.CERTIFICATE_NEEDED)
    assert table.take("present").op[1] == b"new"
    table.respond(table.take("get"), None)
    assert table.outcomes[0][0] is not None


def test_all_calls_that_were_denied_go_on_with_a_certificate_that_has_replaced_theirs() -> None:
    table = ClientHarness(1, certificate=b"old")
    table.respond(table.take("present"), {})
    table.start("get")
    table.start("status")
    sent = [table.take("get"), table.take("status")]
    table.renewed_certificate = b"new"
    for each in sent:
        table.reject(each, Code.DENIED)
    assert table.take("present").op[1] == b"new"
    table.respond(table.take("get"), None)
    table.reject(table.take("status"), Code.DENIED)
    assert [type(error) for _answer, error in table.outcomes] == [type(None), Denied]


def test_a_write_that_was_denied_with_an_unknown_outcome_stays_in_doubt() -> None:
    table = ClientHarness(1, certificate=b"old")
    table.respond(table.take("present"), {})
    sent = table.put()
    table.renewed_certificate = b"new"
    table.reject(sent, Code.DENIED, "unknown")
    table.respond(table.take("present"), {})
    table.reject(table.take("put"), Code.SESSION_LOST)
    assert (table.error.applied, table.sent) == ("unknown", [])


def test_a_stopping_node_has_not_refused_the_certificate() -> None:
    """A stopping node refuses every request so. The call goes to another node."""
    table = ClientHarness(2, certificate=b"text")
    shown = [table.take("present"), table.take("present")]
    table.start("get")
    asked = table.take("get")
    table.reject(shown[asked.endpoint], Code.STOPPING)
    table.reject(asked, Code.STOPPING)
    assert table.outcomes == []
    table.wait(SECOND)
    again = table.take("get")
    assert again.endpoint != asked.endpoint
    table.respond(again, None)
    assert table.outcomes[0][0] is not None


def test_a_node_that_refused_the_certificate_is_not_preferred() -> None:
    table = ClientHarness(2, certificate=b"text")
    table.start("get")
    refused = table.take("present")
    table.reject(refused, Code.CERTIFICATE_REFUSED)
    table.sent.clear()
    for _ in range(4):
        table.start("get")
    assert {s.endpoint for s in table.sent if s.name == "get"} == {1 - refused.endpoint}


# -- replies of a newer node ----------------------------------------------------------------------
def test_an_unknown_error_code_is_handled_by_its_retry_field() -> None:
    table = ClientHarness()
    sent = table.put()
    novel = build_error(Code.BUSY) | {"code": "novel", "retry": "later"}
    table.send_replies(sent.endpoint, (sent.message.id, 0, (novel,), 1, ()))
    table.wait(1 * SECOND)
    again = table.take("put")
    assert again.sequence_numbers == sent.sequence_numbers
    table.send_replies(again.endpoint, (again.message.id, 0, (novel | {"retry": "never"},), 1, ()))
    assert (table.error.name, table.error.applied) == ("novel", "no")
    assert table.sent == []


def test_an_error_that_makes_no_sense_leaves_the_outcome_unknown() -> None:
    table = ClientHarness()
    sent = table.put()
    error: dict[str, Any] = {"code": [7], "applied": {}, "retry": None}
    table.send_replies(sent.endpoint, (sent.message.id, 0, (error,), 1, ()))
    assert isinstance(table.error, Uncertain)


def test_a_stopping_leader_is_not_asked_next() -> None:
    table = ClientHarness()
    sent = table.put()
    table.reject(sent, Code.STOPPING, leader=NODES[sent.endpoint])
    table.wait(1 * SECOND)
    assert table.take("put").endpoint != sent.endpoint


@pytest.mark.parametrize("code", [Code.NOT_READY, Code.FORMING, Code.NO_LEADER])
def test_a_former_leader_that_has_restarted_does_not_get_every_write_first(code: Code) -> None:
    table = ClientHarness()
    table.retries.nodes.leader = NODES[1]
    first = table.put()
    assert first.endpoint == 1
    table.reject(first, code)
    assert len({table.put().endpoint for _ in NODES}) > 1


# -- calls that end early ------------------------------------------------------------------------
def test_a_core_that_ends_says_of_each_call_whether_it_may_have_happened() -> None:
    table = ClientHarness()
    table.put()
    table.start("get")
    table.take("get")
    table.reject(
        table.put(), Code.NO_LEADER
    )  # definitely refused, and waiting for its next attempt
    table.outcomes.clear()
    table.retries.fail_all("closed", permanent=True)
    errors = [error for _answer, error in table.outcomes]
    assert [type(error) for error in errors] == [Uncertain, Rejected, Rejected]
    assert {(e.code, e.retry) for e in errors if e is not None} == {(Code.LOST, "never")}
    table.wait(60 * SECOND)
    assert (len(table.outcomes), table.retries.wake_us) == (3, None)


def test_a_core_that_has_ended_its_calls_can_be_used_again() -> None:
    table = ClientHarness()
    table.put()
    table.retries.fail_all("the event loop has ended")
    assert table.put().sequence_numbers == (7, 2, 2)
    assert len(table.outcomes) == 1


def test_a_write_that_waits_for_a_session_is_not_applied_when_its_core_ends() -> None:
    table = ClientHarness()
    call = table.start("put")
    table.retries.fail_all("interrupted")
    assert isinstance(table.error, Unavailable)
    table.retries.begin(call)  # as if an interruption came before the call was known to have begun
    table.open_session()
    assert (table.sent, len(table.outcomes)) == ([], 1)


def test_a_call_whose_callback_was_interrupted_is_told_when_its_core_ends() -> None:
    """Ctrl-C, just before the application learns the outcome."""
    table = ClientHarness()
    told: list[RequestError | None] = []

    def interrupt(_answer: CallResult | None, error: RequestError | None) -> None:
        told.append(error)
        if len(told) == 1:
            raise KeyboardInterrupt

    table.retries.start(("get", b"k"), interrupt, 5 * SECOND)
    table.flush()
    with pytest.raises(KeyboardInterrupt):
        table.respond(table.take("get"), None)
    table.retries.fail_all("interrupted")
    assert [type(error) for error in told] == [type(None), Unavailable]


def test_a_write_ends_in_time_although_one_before_it_was_cancelled_while_it_waited() -> None:
    table = ClientHarness()
    table.retries.cancel(table.start("put"))
    table.start("put")
    table.open_session()
    table.wait(60 * SECOND)
    assert isinstance(table.error, Uncertain)


def test_a_cancelled_call_is_not_sent_again_and_frees_its_sequence() -> None:
    table = ClientHarness()
    waiting = table.put()
    sent = table.start("put")
    table.take("put")
    table.retries.cancel(sent)
    table.respond(waiting)
    assert table.put().sequence_numbers == (7, 3, 3)
    table.defer_flush = True
    table.retries.cancel(table.start("put"))
    table.flush()
    table.wait(1_600 * MS)
    assert {s.sequence_numbers[1] for s in table.sent} == {3}
    assert len(table.outcomes) == 1


def test_a_certificate_is_shown_again_also_after_many_tries_for_other_reasons() -> None:
    table = ClientHarness(1, certificate=b"text")
    table.take("present")
    table.start("get")
    for _ in range(6):
        table.reject(table.take("get"), Code.NO_LEADER)
        table.wait(500 * MS)
    table.reject(table.take("get"), Code.CERTIFICATE_NEEDED)
    assert [s.name for s in table.sent] == ["present", "get"]


def test_a_write_ends_although_the_one_before_it_gave_up_waiting_for_the_session() -> None:
    table = ClientHarness(1)
    table.retries.cancel(table.start("put"))
    opening = table.take("open_session")
    table.start("get")
    table.respond(table.take("get"), None)
    table.reject(opening, Code.SESSIONS_FULL)
    table.start("put")
    table.wait(6 * SECOND)
    assert len(table.outcomes) == 2
