"""Tests for how the gateway batches and retries requests, and routes responses to clients.

`harness.error()` returns an error code and whether the write was applied: "no" if it certainly was
not, and otherwise "unknown".

`harness.authenticate(name, role, key)` authenticates a connection key by presenting a certificate,
and `user=` selects the key that sends a request.

Without certificates, every client is the user "insecure".
"""

import pytest
from msgspec.msgpack import encode

from dkv._errors import Code
from dkv._limits import MS, SECOND
from dkv._protocol.frames import Reply, pack_message, read_replies
from dkv._protocol.ops import operation
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.limits import MAX_REQUESTS_IN_FLIGHT
from dkv_actors.core.messages.messages import (
    Applied,
    FromClient,
    LeaderAlive,
    LeaderChanged,
    ProposalsLost,
    Propose,
    Read,
    ReadIndexResponse,
    ReadResponse,
    Refused,
    Stop,
    Stopped,
)
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Request
from tests.support.actors.gateway_harness import (
    OK_RESPONSE,
    TTL_US,
    AutoReadHarness,
    GatewayHarness,
)
from tests.support.protocol.requests import session_header

SESSION_HEADER = session_header(session=3, sequence=1)
PUT = ("put", b"k", b"v")
GET = ("get", b"k")
SERIALIZABLE_GET = operation("get", key=b"k", serializable=True)


def build_messages(*ops: RawOp) -> list[FromClient]:
    """Return one client message per operation."""
    frames = (pack_message(number, (op,)) for number, op in enumerate(ops))
    return [FromClient(b"c1", "insecure", frame) for frame in frames]


def test_writes_that_arrive_together_share_one_proposal() -> None:
    harness = GatewayHarness()
    harness.handle(*build_messages(*[PUT] * 5))
    assert len(harness.take_actor_message().requests) == 5


def test_writes_that_need_disk_space_are_proposed_separately() -> None:
    harness = GatewayHarness()
    harness.handle(*build_messages(PUT, ("delete", b"k")))
    assert [(msg.needs_space, len(msg.requests)) for msg in harness.actor_messages] == [
        (True, 1),
        (False, 1),
    ]


def test_writes_of_one_message_stay_together() -> None:
    harness = GatewayHarness()
    harness.send(PUT, ("delete", b"k"), PUT, **SESSION_HEADER)
    msg = harness.take_actor_message()
    assert (msg.needs_space, len(msg.requests)) == (True, 1)
    harness.handle(Applied(msg.batch, (pack_response(7, (5, 6, 7)),)))
    results = [(response.op_index, response.outcome.result) for response in harness.responses]
    assert results == [(0, 5), (1, 6), (2, 7)]


def test_response_completes_all_duplicates_of_request() -> None:
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER, client=b"c1")
    first = harness.take_actor_message()
    harness.send(PUT, **SESSION_HEADER, client=b"c2")
    harness.wait(SECOND)
    assert harness.actor_messages == []
    harness.apply(first.batch)
    assert sorted(response.client for response in harness.responses) == [b"c1", b"c2"]
    assert all(response.outcome.ok for response in harness.responses)


def test_response_does_not_complete_different_write_with_same_sequence_number() -> None:
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER, client=b"c1")
    first = harness.take_actor_message()
    harness.send(("put", b"k", b"other"), **SESSION_HEADER, client=b"c2")
    second = harness.take_actor_message()
    harness.apply(first.batch)
    assert [response.client for response in harness.responses] == [b"c1"]
    harness.apply(second.batch, Code.SEQUENCE_REUSED)
    assert harness.responses[1].outcome.code == "sequence_reused"


def test_rejection_of_request_does_not_apply_to_its_retry() -> None:
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER, client=b"c1")
    first = harness.take_actor_message()
    harness.send(PUT, **SESSION_HEADER, client=b"c2")
    # This code means that the session has too many unacknowledged writes.
    harness.apply(first.batch, Code.SEQUENCE_WINDOW)
    assert [response.client for response in harness.responses] == [b"c1"]
    harness.wait(100 * MS)
    harness.apply(harness.take_actor_message().batch)
    assert harness.responses[1].outcome.ok


def test_denial_of_other_principal_does_not_reach_session_owner() -> None:
    """Bert uses Anna's session and is denied, while Anna's identical write is in flight."""
    harness = GatewayHarness(secure=True)
    harness.authenticate("anna", "writer", "key-a")
    harness.authenticate("bert", "writer", "key-b")
    harness.send(PUT, **SESSION_HEADER, user="key-b", client=b"bert")
    bert_proposal = harness.take_actor_message()
    harness.send(PUT, **SESSION_HEADER, user="key-a", client=b"anna")
    anna_proposal = harness.take_actor_message()
    harness.apply(bert_proposal.batch, Code.DENIED)
    assert [response.client for response in harness.responses] == [b"bert"]
    harness.apply(anna_proposal.batch)
    assert harness.responses[1].outcome.ok


def test_retry_completed_while_leaderless_gets_no_second_response() -> None:
    """The response to the first attempt also completes a retry that is waiting for a leader."""
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER, client=b"c1")
    first = harness.take_actor_message()
    harness.set_leader("")
    harness.send(PUT, **SESSION_HEADER, client=b"c2")
    harness.apply(first.batch)
    assert len(harness.responses) == 2
    harness.wait(2 * TTL_US)
    harness.set_leader("n2", 2)
    assert (len(harness.responses), harness.actor_messages) == (2, [])


def test_open_session_is_reproposed_to_new_leader() -> None:
    """Both proposals may be lost with the old leader, but the put is not safe to repeat."""
    harness = GatewayHarness()
    for op in (("open_session",), PUT):
        harness.send(op)
        harness.take_actor_message()
    harness.set_leader("n2", 2)
    expected = Request(
        author="insecure",
        session=0,
        first_sequence=0,
        lowest_sequence=0,
        digest=b"",
        ops=(("open_session",),),
        caller=TRUSTED_CALLER.credentials,
    )
    (proposal,) = [msg for msg in harness.actor_messages if isinstance(msg, Propose)]
    assert proposal.requests == (encode(expected),)


def test_sessions_opened_per_message_are_limited() -> None:
    harness = GatewayHarness()
    harness.send(*[("open_session",)] * 16)
    assert harness.codes() == []
    harness.send(PUT, *[("open_session",)] * 17)
    assert harness.codes() == ["bad_request"]


@pytest.mark.parametrize("code", [Code.SESSION_LOST, Code.STALE_SEQUENCE])
def test_session_error_on_first_attempt_means_not_applied(code: Code) -> None:
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER)
    harness.apply(harness.take_actor_message().batch, code)
    assert harness.error() == (code.name.lower(), "no")


def test_lost_session_after_gateway_retry_means_unknown_outcome() -> None:
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER)
    harness.handle(ProposalsLost((harness.take_actor_message().batch,)))
    harness.apply(harness.take_actor_message().batch, Code.SESSION_LOST)
    assert harness.error() == ("session_lost", "unknown")


def test_duplicate_that_expires_behind_its_original_has_unknown_outcome() -> None:
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER)
    harness.take_actor_message()
    harness.send(PUT, **SESSION_HEADER, ttl_ms=100)
    harness.wait(200 * MS)
    assert harness.error() == ("timeout", "unknown")


def test_duplicate_gets_the_progress_notices_of_its_original() -> None:
    harness = GatewayHarness()
    message_ids = [harness.send(PUT, **SESSION_HEADER) for _ in range(2)]
    harness.wait(400 * MS)
    harness.handle(LeaderAlive(1))
    harness.wait(200 * MS)
    ((_client, frame),) = harness.frames
    assert [reply.id for reply in read_replies(frame)] == message_ids


def test_proposal_is_repeated_only_in_a_new_term() -> None:
    harness = GatewayHarness()
    harness.set_leader("n2", 2)
    harness.send(PUT, **SESSION_HEADER, ttl_ms=60_000)
    harness.take_actor_message()
    harness.set_leader("", 2)
    harness.set_leader("n2", 2)
    harness.wait(30 * SECOND)
    assert harness.actor_messages == []
    harness.set_leader("n2", 3)
    assert isinstance(harness.take_actor_message(), Propose)


def test_slow_response_to_a_repeated_read_index_counts() -> None:
    harness = GatewayHarness()
    harness.set_leader("n2", 2)
    harness.send(("get", b"k"))
    request = harness.take_actor_message()
    harness.handle(LeaderAlive(1), LeaderAlive(1, silence_ms=500))
    assert harness.actor_messages == []
    harness.handle(LeaderAlive(1))
    assert harness.take_actor_message() == request
    harness.handle(ReadIndexResponse(request.batch, 1))
    assert isinstance(harness.take_actor_message(), Read)


LARGE_PUT = ("put", b"k", bytes(100_000))


@pytest.mark.parametrize(
    ("op", "heartbeat", "notice_count"),
    [
        (PUT, LeaderAlive(9), 6),
        (("get", b"k"), LeaderAlive(9), 6),
        (("member_remove", "n3"), LeaderAlive(9), 1),  # Nothing would repeat it if it were lost.
        (PUT, LeaderAlive(9, lag=5), 0),
        (PUT, LeaderAlive(9, is_stalled=True), 0),
        (PUT, LeaderAlive(9, silence_ms=500), 0),
        (LARGE_PUT, LeaderAlive(9, silence_ms=500), 6),
        (LARGE_PUT, LeaderAlive(9, silence_ms=1_000), 0),
        (LARGE_PUT, LeaderChanged(1, "", True, ()), 0),
    ],
    ids=lambda value: str(value)[:70],
)
def test_only_a_working_node_sends_progress_notices(
    op: RawOp, heartbeat: object, notice_count: int
) -> None:
    harness = GatewayHarness()
    harness.handle(LeaderAlive(8))
    message_id = harness.send(op)
    for _ in range(31):
        harness.handle(heartbeat)
        harness.wait(100 * MS)
    replies = [reply for _client, frame in harness.frames for reply in read_replies(frame)]
    assert replies == [Reply(message_id, 0, None, 0, ())] * notice_count


def test_invalid_operation_among_valid_writes_is_still_authorized() -> None:
    """The operation enters the log, and a cluster upgrade may make it valid before it applies."""
    harness = AutoReadHarness(secure=True)
    harness.authenticate("anna", "writer", "k1")
    ops = ("put", b"k", b"v"), ("compact", None, None, 7)
    harness.send(*ops, user="k1", **SESSION_HEADER)
    assert harness.error() == ("denied", "no")
    harness.authenticate("root", "admin", "k2")
    harness.send(*ops, user="k2", **SESSION_HEADER)
    harness.take_actor_message()


def test_denied_write_without_session_does_not_affect_its_neighbour() -> None:
    harness = GatewayHarness(secure=True)
    harness.authenticate("anna", "writer", "k1")
    harness.send(PUT, ("compact",), user="k1")
    (proposal,) = [msg for msg in harness.actor_messages if isinstance(msg, Propose)]
    (request,) = proposal.requests
    assert b"compact" not in request


def test_write_in_session_is_reproposed_with_same_sequence_number() -> None:
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER)
    first = harness.take_actor_message()
    harness.set_leader("n2", 2)
    assert harness.take_actor_message().requests == first.requests


def test_write_without_session_is_proposed_once() -> None:
    harness = GatewayHarness()
    harness.send(PUT)
    harness.take_actor_message()
    harness.set_leader("n2", 2)
    harness.wait(2 * TTL_US)
    assert harness.error() == ("timeout", "unknown")


def test_write_is_not_applied_if_all_proposals_were_rejected() -> None:
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER)
    while harness.actor_messages:
        harness.handle(Refused(harness.take_actor_message().batch, Code.NOT_LEADER))
        harness.wait(60 * MS)
    harness.wait(TTL_US)
    while harness.actor_messages:
        harness.handle(Refused(harness.actor_messages.pop().batch, Code.NOT_LEADER))
    assert harness.responses[0].outcome.applied == "no"


def test_outcome_is_unknown_if_any_proposal_got_no_response() -> None:
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER)
    harness.take_actor_message()
    harness.set_leader("n2", 2)
    harness.handle(Refused(harness.take_actor_message().batch, Code.BUSY))
    harness.actor_messages.clear()
    harness.set_leader("", 3)
    harness.wait(2 * TTL_US)
    assert harness.error() == ("timeout", "unknown")


@pytest.mark.ci
def test_full_gateway_rejects_requests_until_one_completes() -> None:
    harness = GatewayHarness()
    for number in range(MAX_REQUESTS_IN_FLIGHT):
        harness.send(SERIALIZABLE_GET, client=b"%d" % (number // 1_024))
    assert harness.responses == []
    batches = [msg.batch for msg in harness.actor_messages]
    harness.actor_messages.clear()
    harness.send(SERIALIZABLE_GET)
    assert harness.error() == ("busy", "no")
    harness.handle(ReadResponse(batches[0], (0,), (OK_RESPONSE,)))
    harness.responses.clear()
    harness.send(SERIALIZABLE_GET)
    assert harness.responses == []


def test_rejection_before_bootstrap_lists_missing_members() -> None:
    harness = GatewayHarness()
    harness.handle(LeaderChanged(1, "n1", False, ("n2", "n3")))
    harness.send(PUT)
    assert "is waiting for n2, n3" in harness.responses[0].outcome.error_message
    assert harness.error() == ("bootstrapping", "no")


def test_serializable_read_is_local_and_reports_staleness() -> None:
    harness = GatewayHarness()
    harness.send(SERIALIZABLE_GET)
    read = harness.take_actor_message()
    assert (read.index, type(read)) == (0, Read)
    harness.handle(LeaderAlive(1))
    harness.now_us += 7 * MS
    harness.handle(ReadResponse(read.batch, (0,), (OK_RESPONSE,)))
    assert harness.responses[0].outcome.lag_ms == 7


def test_response_to_unknown_batch_is_dropped() -> None:
    harness = GatewayHarness()
    harness.handle(
        Applied(99, (OK_RESPONSE,)),
        ReadResponse(99, (0,), (b"",)),
        ReadIndexResponse(99, 1),
        Refused(99, Code.BUSY),
    )
    assert (harness.responses, harness.actor_messages) == ([], [])
    harness.handle(ReadIndexResponse(99, 2**60))
    harness.set_leader("n2", 2)
    harness.send(GET)
    harness.handle(ReadIndexResponse(harness.take_actor_message().batch, 7))
    assert harness.take_actor_message().index == 7


def test_stopping_gateway_rejects_new_requests_and_completes_pending_ones() -> None:
    harness = GatewayHarness()
    harness.send(PUT, **SESSION_HEADER)
    proposal = harness.take_actor_message()
    harness.handle(Stop())
    harness.send(("put", b"l", b"v"))
    assert harness.error() == ("stopping", "no")
    harness.apply(proposal.batch)
    assert harness.responses[0].outcome.ok
    assert [type(msg) for msg in harness.actor_messages] == [Stopped]
    assert not any(isinstance(msg, Propose) for msg in harness.actor_messages)
