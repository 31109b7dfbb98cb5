"""The replies of one turn share frames, and each operation has its answer at its place."""

from typing import Any

import pytest

from dkv.kv.response import pack_response
from dkv.limits import KIB, MAX_MESSAGE_BYTES
from dkv.messages.messages import Applied, FromClient, Read, ReadResponse
from dkv.packing import pack
from dkv.protocol.frames import pack_message, read_replies
from dkv_actors.gateway.replies import MAX_REPLY_FRAME_BYTES
from tests.support.gateway_harness import OK_RESPONSE, GatewayHarness

PUT = ("put", b"k", b"v")
GET = ("get", b"k", True)


def apply(front: GatewayHarness, *sizes: int) -> None:
    """Answer each request of the only Propose; the answers have about these sizes, in bytes."""
    batch = front.take_actor_message().batch
    answers = tuple(pack_response(5, (bytes(size),)) for size in sizes)
    front.handle(Applied(batch, answers))


def places(front: GatewayHarness) -> list[tuple[bytes, int, int | None, str]]:
    return [(told.client, told.id, told.op_index, told.outcome.code) for told in front.responses]


def test_replies_of_one_turn_share_a_frame_per_connection() -> None:
    front = GatewayHarness()
    front.send(PUT, client=b"c1")
    front.send(PUT, client=b"c1")
    front.send(PUT, client=b"c2")
    front.handle(*[Applied(x.batch, (OK_RESPONSE,)) for x in front.actor_messages])
    assert [client for client, _frame in front.frames] == [b"c1", b"c2"]
    assert places(front) == [(b"c1", 1, 0, "ok"), (b"c1", 2, 0, "ok"), (b"c2", 3, 0, "ok")]


def test_a_frame_of_replies_is_bounded_and_a_large_reply_goes_alone() -> None:
    front = GatewayHarness()
    sizes = [100 * KIB, 100 * KIB, 100 * KIB, 600 * KIB, 1, 1]
    put = pack_message(1, (PUT,))
    front.handle(*[FromClient(b"c1", "insecure", put)] * len(sizes))
    apply(front, *sizes)
    assert [len([*read_replies(frame)]) for _client, frame in front.frames] == [2, 1, 1, 2]
    together = [len(f) for _client, f in front.frames if len([*read_replies(f)]) > 1]
    assert max(together) <= MAX_REPLY_FRAME_BYTES + KIB
    assert [len(told.outcome.result) for told in front.responses] == sizes


def test_neighbours_of_one_kind_are_answered_together_and_others_by_themselves() -> None:
    front = GatewayHarness()
    front.send(PUT, ("delete", b"k"), ("members",), GET, GET, ("get", b""), GET, ("nope",))
    *reads, propose = front.actor_messages
    assert places(front) == [
        (b"c1", 1, 2, "ok"),
        (b"c1", 1, 5, "bad_request"),
        (b"c1", 1, 7, "unsupported"),
    ]
    front.responses.clear()
    front.handle(Applied(propose.batch, (pack_response(6, (5, 6)),)))
    for lookup in reads:
        assert isinstance(lookup, Read)
        assert [read[2] for read in lookup.reads] == [pack([GET, GET]), pack([GET])]
        front.handle(
            ReadResponse(lookup.batch, (0, 1), (pack_response(6, (None, None)), OK_RESPONSE))
        )
    assert [told.op_index for told in front.responses] == [0, 1, 3, 4, 6]


def test_a_long_answer_comes_in_pieces() -> None:
    front = GatewayHarness()
    front.send(*[GET] * 5)
    first = front.take_actor_message()
    front.handle(
        ReadResponse(first.batch, (0,), (pack_response(5, (b"a", b"b")),), remaining_gets=3)
    )
    assert [told.outcome.result for told in front.responses] == [b"a", b"b"]
    front.handle(ReadResponse(first.batch, (0,), (pack_response(5, (b"c", b"d", b"e")),)))
    assert [(told.op_index, told.outcome.result) for told in front.responses] == [
        *enumerate([b"a", b"b", b"c", b"d", b"e"])
    ]
    assert front.gateway.status()["in_flight"] == 0
    assert front.gateway.stats.counts() == {("get", "ok"): 5}


PLACE = {"session": 3, "first": 1, "lowest": 1}


@pytest.mark.parametrize(
    ("ops", "header", "code"),
    [
        ((("put", b""),), PLACE, "bad_request"),
        ((PUT, GET), PLACE, "bad_request"),  # reads have no sequence
        ((PUT, ("put", b"k", [b"v"])), PLACE, "bad_request"),  # arrays are not for the log
        ((PUT,), {"session": 3}, "bad_request"),
        ((PUT,), {"session": 3, "first": 1, "lowest": 2}, "stale"),
        ((PUT, PUT), {"session": 3, "first": 1_024, "lowest": 1}, "sequence_window"),
        ((PUT, ("put", b"k", bytes(MAX_MESSAGE_BYTES))), PLACE, "too_large"),
    ],
)
def test_a_message_that_is_wrong_as_a_whole_has_one_error_and_does_nothing(
    ops: tuple[Any, ...], header: dict[str, int], code: str
) -> None:
    front = GatewayHarness()
    front.send(*ops, **header)
    assert front.responses[0].op_index is None
    assert front.error() == (code, "no")


def test_an_unsound_write_among_others_is_refused_when_they_are_applied() -> None:
    front = GatewayHarness()
    front.send(PUT, ("put", b""), ("nope", 7), **PLACE)
    msg = front.take_actor_message()
    errors = ((1, 20, 0), (2, 21, 0))
    front.handle(Applied(msg.batch, (pack((errors, 5, (5, None, None))),)))
    assert [told.outcome.code for told in front.responses] == ["ok", "bad_request", "unsupported"]
    words = [told.outcome.error["words"] for told in front.responses[1:]]  # type: ignore[index]
    assert "`key` must be at least 1 bytes" in words[0]
    assert "no operation 'nope'" in words[1]


def test_a_guest_is_asked_for_its_certificate_whatever_it_sends() -> None:
    front = GatewayHarness(secure=True)
    for ops in ((PUT,), (PUT, PUT), (("present", b"x"), PUT), (("put", b"k", bytes(20 * KIB)),)):
        front.send(*ops, user="key")
        assert front.responses[0].op_index is None
        assert front.error() == ("certificate_needed", "no")
