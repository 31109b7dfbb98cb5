"""The gateway: which answer belongs to which client, and when a refusal is definite."""

from typing import Any

import pytest

from dkv.errors import Code
from dkv.kv.response import pack_response
from dkv.limits import MAX_REQUESTS_IN_FLIGHT, MS
from dkv.messages.entries import NO_CERTIFICATE, Request
from dkv.messages.messages import (
    Applied,
    FromClient,
    LeaderAlive,
    LeaderChanged,
    Propose,
    Read,
    ReadIndexResponse,
    ReadResponse,
    Refused,
    Stop,
)
from dkv.packing import pack
from dkv.protocol.frames import pack_message
from tests.support.gateway_harness import OK_RESPONSE, TTL_US, GatewayHarness

PLACE = {"session": 3, "first": 1, "lowest": 1}
PUT = ("put", b"k", b"v")
GET = ("get", b"k")
OLD_GET = ("get", b"k", True)


def messages(*all_ops: tuple[Any, ...]) -> list[FromClient]:
    """Return a message with each operation, to be handled in one turn."""
    frames = (pack_message(number, (op,)) for number, op in enumerate(all_ops))
    return [FromClient(b"c1", "insecure", frame) for frame in frames]


def test_all_waiting_writes_become_one_proposal() -> None:
    front = GatewayHarness()
    front.handle(*messages(*[PUT] * 5))
    assert len(front.take_actor_message().requests) == 5


def test_writes_that_grow_the_store_are_proposed_apart_from_others() -> None:
    front = GatewayHarness()
    front.handle(*messages(PUT, ("delete", b"k")))
    assert [(x.needs_space, len(x.requests)) for x in front.actor_messages] == [
        (True, 1),
        (False, 1),
    ]


def test_the_writes_of_a_message_stay_together() -> None:
    front = GatewayHarness()
    front.send(PUT, ("delete", b"k"), PUT, **PLACE)
    msg = front.take_actor_message()
    assert (msg.needs_space, len(msg.requests)) == (True, 1)
    front.handle(Applied(msg.batch, (pack_response(7, (5, 6, 7)),)))
    assert [(x.op_index, x.outcome.result) for x in front.responses] == [(0, 5), (1, 6), (2, 7)]


def test_an_answer_ends_every_request_for_the_same_command_and_place() -> None:
    front = GatewayHarness()
    front.send(PUT, **PLACE, client=b"c1")
    first = front.take_actor_message()
    front.send(PUT, **PLACE, client=b"c2")
    front.take_actor_message()
    front.apply(first.batch)
    assert sorted(told.client for told in front.responses) == [b"c1", b"c2"]
    assert all(told.outcome.ok for told in front.responses)


def test_another_command_under_the_same_place_is_not_answered_by_it() -> None:
    front = GatewayHarness()
    front.send(PUT, **PLACE, client=b"c1")
    first = front.take_actor_message()
    front.send(("put", b"k", b"other"), **PLACE, client=b"c2")
    second = front.take_actor_message()
    front.apply(first.batch)
    assert [told.client for told in front.responses] == [b"c1"]
    front.apply(second.batch, Code.SEQUENCE_REUSED)
    assert front.responses[1].outcome.code == "sequence_reused"


def test_the_refusal_of_a_request_is_not_that_of_its_retry() -> None:
    front = GatewayHarness()
    front.send(PUT, **PLACE, client=b"c1")
    first = front.take_actor_message()
    front.send(PUT, **PLACE, client=b"c2")
    second = front.take_actor_message()
    front.apply(first.batch, Code.SEQUENCE_WINDOW)
    assert [told.client for told in front.responses] == [b"c1"]
    front.apply(second.batch)
    assert front.responses[1].outcome.ok


def test_an_answer_to_a_stranger_in_a_session_does_not_reach_its_owner() -> None:
    """Bert uses Anna's session and is denied; Anna's write of the same bytes is still under way."""
    front = GatewayHarness(secure=True)
    front.present("anna", "writer", "key-a")
    front.present("bert", "writer", "key-b")
    front.send(PUT, **PLACE, user="key-b", client=b"bert")
    denied = front.take_actor_message()
    front.send(PUT, **PLACE, user="key-a", client=b"anna")
    own = front.take_actor_message()
    front.apply(denied.batch, Code.DENIED)
    assert [told.client for told in front.responses] == [b"bert"]
    front.apply(own.batch)
    assert front.responses[1].outcome.ok


def test_a_retry_that_was_answered_while_no_leader_was_known_is_not_answered_again() -> None:
    """A retry waits for a leader; the answer of the first attempt serves both."""
    front = GatewayHarness()
    front.send(PUT, **PLACE, client=b"c1")
    first = front.take_actor_message()
    front.set_leader("")
    front.send(PUT, **PLACE, client=b"c2")
    front.apply(first.batch)
    assert len(front.responses) == 2
    front.wait(2 * TTL_US)
    front.set_leader("n2", 2)
    assert (len(front.responses), front.actor_messages) == (2, [])


def test_opening_a_session_is_proposed_again_to_a_new_leader() -> None:
    """It may be lost with the old one. Another write without a session may not be repeated."""
    front = GatewayHarness()
    for op in (("open_session",), PUT):
        front.send(op)
        front.take_actor_message()
    front.set_leader("n2", 2)
    assert [x.requests for x in front.actor_messages if isinstance(x, Propose)] == [
        (pack(Request("insecure", 0, 0, 0, 0, (("open_session",),), NO_CERTIFICATE[1:])),)
    ]


def test_a_message_opens_few_sessions() -> None:
    front = GatewayHarness()
    front.send(*[("open_session",)] * 16)
    assert front.codes() == []
    front.send(PUT, *[("open_session",)] * 17)
    assert front.codes() == ["bad_request"]


@pytest.mark.parametrize("code", [Code.SESSION_LOST, Code.STALE])
def test_a_lost_session_is_definite_for_the_first_attempt(code: Code) -> None:
    front = GatewayHarness()
    front.send(PUT, **PLACE)
    front.apply(front.take_actor_message().batch, code)
    assert front.error() == (code.name.lower(), "no")


def test_a_lost_session_is_unknown_after_the_gateways_own_second_attempt() -> None:
    front = GatewayHarness()
    front.send(PUT, **PLACE)
    front.take_actor_message()
    front.wait(600 * MS)
    front.apply(front.take_actor_message().batch, Code.SESSION_LOST)
    assert front.error() == ("session_lost", "unknown")


def test_an_unsound_operation_among_others_needs_the_rights_for_it() -> None:
    """It goes into the log, where it is sound if the feature level has risen before."""
    front = GatewayHarness(secure=True)
    front.present("anna", "writer", "k1")
    ops = ("put", b"k", b"v"), ("compact", None, None, 7)
    front.send(*ops, user="k1", **PLACE)
    assert front.error() == ("denied", "no")
    front.present("root", "admin", "k2")
    front.send(*ops, user="k2", **PLACE)
    front.take_actor_message()


def test_a_write_of_a_session_is_proposed_again_under_the_same_place() -> None:
    front = GatewayHarness()
    front.send(PUT, **PLACE)
    first = front.take_actor_message()
    front.set_leader("n2", 2)
    assert front.take_actor_message().requests == first.requests


def test_a_write_without_a_session_is_proposed_once() -> None:
    front = GatewayHarness()
    front.send(PUT)
    front.take_actor_message()
    front.set_leader("n2", 2)
    front.wait(2 * TTL_US)
    assert front.error() == ("timeout", "unknown")


def test_a_write_that_was_only_refused_is_definitely_refused() -> None:
    front = GatewayHarness()
    front.send(PUT, **PLACE)
    while front.actor_messages:
        front.handle(Refused(front.take_actor_message().batch, Code.NOT_LEADER))
        front.wait(60 * MS)
    front.wait(TTL_US)
    while front.actor_messages:
        front.handle(Refused(front.actor_messages.pop().batch, Code.NOT_LEADER))
    assert front.responses[0].outcome.applied == "no"


def test_one_silent_proposal_makes_a_later_refusal_unknown() -> None:
    front = GatewayHarness()
    front.send(PUT, **PLACE)
    front.take_actor_message()
    front.set_leader("n2", 2)
    front.handle(Refused(front.take_actor_message().batch, Code.BUSY))
    front.actor_messages.clear()
    front.set_leader("", 3)
    front.wait(2 * TTL_US)
    assert front.error() == ("timeout", "unknown")


def test_a_full_gateway_refuses_definitely_and_has_room_again_after_answers() -> None:
    front = GatewayHarness()
    for number in range(MAX_REQUESTS_IN_FLIGHT):
        front.send(OLD_GET, client=b"%d" % (number // 1_024))
    assert front.responses == []
    lookups = [x.batch for x in front.actor_messages]
    front.actor_messages.clear()
    front.send(OLD_GET)
    assert front.error() == ("busy", "no")
    front.handle(ReadResponse(lookups[0], (0,), (OK_RESPONSE,)))
    front.responses.clear()
    front.send(OLD_GET)
    assert front.responses == []


def test_a_refusal_before_the_cluster_opens_names_the_missing_members() -> None:
    front = GatewayHarness()
    front.handle(LeaderChanged(1, "n1", False, ("n2", "n3")))
    front.send(PUT)
    assert "it waits for n2, n3" in front.responses[0].outcome.error["words"]  # type: ignore[index]
    assert front.error() == ("forming", "no")


def test_a_serializable_read_asks_no_other_node_and_says_how_old_it_may_be() -> None:
    front = GatewayHarness()
    front.send(OLD_GET)
    found = front.take_actor_message()
    assert (found.index, type(found)) == (0, Read)
    front.handle(LeaderAlive(1))
    front.now_us += 7 * MS
    front.handle(ReadResponse(found.batch, (0,), (OK_RESPONSE,)))
    assert front.responses[0].outcome.lag_ms == 7


def test_an_answer_to_an_unknown_batch_is_dropped() -> None:
    front = GatewayHarness()
    front.handle(
        Applied(99, (OK_RESPONSE,)),
        ReadResponse(99, (0,), (b"",)),
        ReadIndexResponse(99, 1),
        Refused(99, Code.BUSY),
    )
    assert (front.responses, front.actor_messages) == ([], [])
    front.handle(ReadIndexResponse(99, 2**60))
    front.set_leader("n2", 2)
    front.send(GET)
    front.handle(ReadIndexResponse(front.take_actor_message().batch, 7))
    assert front.take_actor_message().index == 7


def test_a_stopping_node_refuses_new_requests_and_finishes_the_old_ones() -> None:
    front = GatewayHarness()
    front.send(PUT, **PLACE)
    proposed = front.take_actor_message()
    front.handle(Stop())
    front.send(("put", b"l", b"v"))
    assert front.error() == ("stopping", "no")
    front.apply(proposed.batch)
    assert front.responses[0].outcome.ok
    assert [type(x).__name__ for x in front.actor_messages] == ["Stopped"]
    assert not any(isinstance(x, Propose) for x in front.actor_messages)
