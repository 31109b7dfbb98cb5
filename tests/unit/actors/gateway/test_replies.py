"""Tests for how the gateway packs replies into frames and matches results to operations.

`harness.error()` returns an error code and whether the request was applied.
"""

from typing import Any

import pytest

from dkv._errors import Code
from dkv._limits import KIB, MAX_MESSAGE_BYTES
from dkv._packing import pack
from dkv._protocol.frames import pack_message, read_replies
from dkv_actors.core.kv.response import OperationFailure, pack_response
from dkv_actors.core.messages.messages import Applied, FromClient, Read, ReadResponse
from dkv_actors.gateway.replies import MAX_REPLY_FRAME_BYTES
from tests.support.actors.gateway_harness import OK_RESPONSE, GatewayHarness
from tests.support.protocol.requests import session_header

PUT = ("put", b"k", b"v")
SERIALIZABLE_GET = ("get", b"k", True)
SESSION_HEADER = session_header(session=3, sequence=1)


def apply_with_sizes(harness: GatewayHarness, *sizes: int) -> None:
    """Complete the only proposal, giving its requests results of these sizes in bytes."""
    batch = harness.take_actor_message().batch
    responses = tuple(pack_response(5, (bytes(size),)) for size in sizes)
    harness.handle(Applied(batch, responses))


def summarize_responses(harness: GatewayHarness) -> list[tuple[bytes, int, int | None, str]]:
    """Return (client, request id, operation index, code) for each response."""
    return [
        (response.client, response.id, response.op_index, response.outcome.code)
        for response in harness.responses
    ]


def test_simultaneous_replies_share_one_frame_per_connection() -> None:
    harness = GatewayHarness()
    harness.send(PUT, client=b"c1")
    harness.send(PUT, client=b"c1")
    harness.send(PUT, client=b"c2")
    harness.handle(*[Applied(msg.batch, (OK_RESPONSE,)) for msg in harness.actor_messages])
    assert [client for client, _frame in harness.frames] == [b"c1", b"c2"]
    assert summarize_responses(harness) == [
        (b"c1", 1, 0, "ok"),
        (b"c1", 2, 0, "ok"),
        (b"c2", 3, 0, "ok"),
    ]


def test_frame_size_is_bounded_and_large_reply_is_sent_alone() -> None:
    harness = GatewayHarness()
    sizes = [100 * KIB, 100 * KIB, 100 * KIB, 600 * KIB, 1, 1]
    put = pack_message(1, (PUT,))
    harness.handle(*[FromClient(b"c1", "insecure", put)] * len(sizes))
    apply_with_sizes(harness, *sizes)
    frames = [frame for _client, frame in harness.frames]
    assert [len(read_replies(frame)) for frame in frames] == [2, 2, 1, 2]
    notice = read_replies(frames[1])[-1]
    assert notice.is_notice
    assert 600 * KIB < notice.revision < 601 * KIB
    shared_frames = [frame for frame in frames if len(read_replies(frame)) > 1]
    assert max(map(len, shared_frames)) <= MAX_REPLY_FRAME_BYTES + KIB
    assert [len(response.outcome.result) for response in harness.responses] == sizes


def test_adjacent_operations_of_same_kind_complete_together() -> None:
    harness = GatewayHarness()
    harness.send(
        PUT,
        ("delete", b"k"),
        ("members",),
        SERIALIZABLE_GET,
        SERIALIZABLE_GET,
        ("get", b""),
        SERIALIZABLE_GET,
        ("nope",),
    )
    *reads, proposal = harness.actor_messages
    assert summarize_responses(harness) == [
        (b"c1", 1, 2, "ok"),
        (b"c1", 1, 5, "bad_request"),
        (b"c1", 1, 7, "unsupported"),
    ]
    harness.responses.clear()
    harness.handle(Applied(proposal.batch, (pack_response(6, (5, 6)),)))
    for msg in reads:
        assert isinstance(msg, Read)
        assert [read.ops for read in msg.reads] == [
            pack([SERIALIZABLE_GET, SERIALIZABLE_GET]),
            pack([SERIALIZABLE_GET]),
        ]
        harness.handle(
            ReadResponse(msg.batch, (0, 1), (pack_response(6, (None, None)), OK_RESPONSE))
        )
    assert [response.op_index for response in harness.responses] == [0, 1, 3, 4, 6]


def test_large_response_is_sent_in_parts() -> None:
    harness = GatewayHarness()
    harness.send(*[SERIALIZABLE_GET] * 5)
    first = harness.take_actor_message()
    harness.handle(
        ReadResponse(first.batch, (0,), (pack_response(5, (b"a", b"b")),), remaining_gets=3)
    )
    assert [response.outcome.result for response in harness.responses] == [b"a", b"b"]
    harness.handle(ReadResponse(first.batch, (0,), (pack_response(5, (b"c", b"d", b"e")),)))
    assert [(response.op_index, response.outcome.result) for response in harness.responses] == [
        *enumerate([b"a", b"b", b"c", b"d", b"e"])
    ]
    assert harness.gateway.status().in_flight == 0
    assert harness.gateway.stats.counts() == {("get", "ok"): 5}


@pytest.mark.parametrize(
    ("ops", "header", "code"),
    [
        ((("put", b""),), SESSION_HEADER, "bad_request"),
        # A session numbers only writes, so its messages cannot contain reads.
        ((PUT, SERIALIZABLE_GET), SESSION_HEADER, "bad_request"),
        # An operation with an array as an argument must not enter the Raft log.
        ((PUT, ("put", b"k", [b"v"])), SESSION_HEADER, "bad_request"),
        ((PUT,), {"session": 3}, "bad_request"),
        # The sequence number is below "lowest_sequence", or too far above it.
        ((PUT,), {"session": 3, "first_sequence": 1, "lowest_sequence": 2}, "stale_sequence"),
        (
            (PUT, PUT),
            {"session": 3, "first_sequence": 1_024, "lowest_sequence": 1},
            "sequence_window",
        ),
        ((PUT, ("put", b"k", bytes(MAX_MESSAGE_BYTES))), SESSION_HEADER, "too_large"),
    ],
)
def test_invalid_message_gets_single_error_and_has_no_effect(
    ops: tuple[Any, ...], header: dict[str, int], code: str
) -> None:
    harness = GatewayHarness()
    harness.send(*ops, **header)
    assert harness.responses[0].op_index is None
    assert harness.error() == (code, "no")


def test_invalid_write_in_session_is_rejected_when_its_batch_is_applied() -> None:
    harness = GatewayHarness()
    harness.send(PUT, ("put", b""), ("nope", 7), **SESSION_HEADER)
    msg = harness.take_actor_message()
    errors = [OperationFailure(1, Code.BAD_REQUEST), OperationFailure(2, Code.UNSUPPORTED)]
    harness.handle(Applied(msg.batch, (pack_response(5, (5, None, None), errors),)))
    assert [response.outcome.code for response in harness.responses] == [
        "ok",
        "bad_request",
        "unsupported",
    ]
    error_messages = [response.outcome.error_message for response in harness.responses[1:]]
    assert "`key` must not be empty" in error_messages[0]
    assert "unknown operation 'nope'" in error_messages[1]


def test_unauthenticated_client_always_gets_certificate_needed() -> None:
    """Only a message with a single `authenticate` operation is allowed."""
    harness = GatewayHarness(secure=True)
    for ops in (
        (PUT,),
        (PUT, PUT),
        (("authenticate", b"x"), PUT),
        (("put", b"k", bytes(20 * KIB)),),
    ):
        harness.send(*ops, user="key")
        assert harness.responses[0].op_index is None
        assert harness.error() == ("certificate_required", "no")
