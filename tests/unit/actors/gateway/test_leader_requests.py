"""Tests for administrative requests, which the gateway forwards to the leader.

`harness.error()` returns an error code and whether the request was applied: "no" or "unknown".

In a `join`, `disk` is the new node's disk id, and `level` is the highest feature level that the
node supports.
"""

from typing import Any

import msgpack
import pytest

from dkv._errors import Code
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.ops import OPERATIONS, operation
from dkv._protocol.schema import BuiltInRole, RawOp
from dkv_actors.core.cluster.admin_requests import AdminRequest, read_request
from dkv_actors.core.messages.messages import (
    AdminCall,
    AdminResponse,
    Propose,
    ReadIndexResponse,
    Refused,
)
from dkv_actors.core.principal import Principal
from tests.support.actors.gateway_harness import TTL_US, AutoReadHarness, GatewayHarness

LEADER_OPERATIONS = [op for op, kind in OPERATIONS.items() if kind.route == "leader"]
MEMBER_REMOVE = ("member_remove", "n2")
MEMBER_LIST = ("member_list",)


def verify_fake_certificate(text: bytes, user: str, _wall_s: int) -> Principal:
    """Parse a fake certificate of the form `name:role:key`, where the role may be "node"."""
    name, role, key = text.decode().split(":")
    assert key == user
    if role == "node":
        # Nodes get the lowest role, which has no access to the data.
        return Principal(
            name, BuiltInRole.NONE, not_after=2**40, is_node=True, key=b"curve", certificate=text
        )
    return Principal(name, BuiltInRole[role.upper()], not_after=2**40)


def create_gateway(role: str, name: str = "n4") -> GatewayHarness:
    """Return a gateway at which the connection key "k" is authenticated with the given role."""
    harness = AutoReadHarness(secure=True)
    harness.admission._verify = verify_fake_certificate
    harness.authenticate(name, role, "k")
    return harness


def send_admin_op(harness: GatewayHarness, op: RawOp) -> AdminCall:
    """Send an operation, and return the message that the gateway forwards to the leader."""
    harness.send(op, user="k")
    (msg,) = harness.actor_messages
    harness.actor_messages.clear()
    assert isinstance(msg, AdminCall)
    return msg


def capture_admin_request(harness: GatewayHarness, op: RawOp) -> AdminRequest:
    """Send an operation, and return the request as the leader would decode it."""
    return read_request(send_admin_op(harness, op).request)


def respond(
    harness: GatewayHarness, batch: int, code: Code, response: Any, applied: str = "no"
) -> None:
    """Deliver the leader's response, which is a result or an error message."""
    harness.handle(AdminResponse(batch, code, msgpack.packb(response), applied))


# -- Authorization ---------------------------------------------------------------------------------
@pytest.mark.parametrize("op", LEADER_OPERATIONS)
@pytest.mark.parametrize("role", ["reader", "writer", "admin", "node"])
def test_operation_requires_matching_role(op: str, role: str) -> None:
    harness = create_gateway(role)
    sample_values = {str: "n4", int: 7}
    arguments = {
        argument.name: sample_values[argument.type]
        for argument in OPERATIONS[op].arguments
        if argument.required
    }
    harness.send(operation(op, **arguments), user="k")
    allowed_roles = {"member_list": ("reader", "writer", "admin"), "join": ("node", "admin")}
    if role in allowed_roles.get(op, ("admin",)):
        assert [type(msg) for msg in harness.actor_messages] == [AdminCall]
    else:
        assert harness.error() == ("denied", "no")


@pytest.mark.parametrize(
    "op",
    [
        ("put", b"k", b"v"),
        ("get", b"k"),
        ("status",),
        ("members",),
        ("open_session",),
        ("join", "n5", 7),
    ],
)
def test_node_certificate_only_allows_joining_under_its_own_name(op: RawOp) -> None:
    harness = create_gateway("node")
    harness.send(op, user="k")
    assert "only" in harness.responses[0].outcome.error_message
    assert harness.error() == ("denied", "no")


@pytest.mark.parametrize(
    ("role", "is_allowed"), [("node", True), ("admin", True), ("writer", False)]
)
def test_only_nodes_and_admins_can_fetch_join_information(role: str, is_allowed: bool) -> None:
    """The `join_info` operation returns the settings that a joining node needs."""
    harness = create_gateway(role)
    harness.send(("join_info",), user="k")
    if not is_allowed:
        assert harness.error() == ("denied", "no")
        return
    (response,) = harness.responses
    result = response.outcome.result
    assert result["trust_domain"] == b"authority"
    assert result["initial_members"] == ("n1", "n2", "n3")


# -- Forwarded requests ----------------------------------------------------------------------------
def test_join_carries_key_and_certificate_of_connection() -> None:
    request = capture_admin_request(
        create_gateway("node"), operation("join", name="n4", disk_id=7, peer_address="h:1")
    )
    assert (request.op, request.principal, request.key) == ("join", "n4", b"curve")
    assert request.certificate == b"n4:node:k"
    addresses = {"peer_address": "h:1", "client_address": ""}
    assert request.fields == {"name": "n4", "disk_id": 7, "feature_level": 1, **addresses}


def test_member_update_carries_key_of_new_certificate() -> None:
    harness = create_gateway("admin", "ann")
    request = capture_admin_request(
        harness, operation("member_update", name="n2", certificate=b"text")
    )
    assert (request.principal, request.key, request.certificate) == ("ann", b"n2", b"text")


def test_invalid_certificate_is_rejected_without_contacting_leader() -> None:
    harness = create_gateway("admin")

    def reject_certificate(_text: bytes, name: str, _wall_s: int) -> bytes:
        raise InvalidRequestError(Code.CERTIFICATE_REFUSED, f"not {name}'s")

    harness.gateway._leader_requests._verify_member = reject_certificate
    harness.send(operation("member_update", name="n2", certificate=b"text"), user="k")
    assert harness.error() == ("certificate_refused", "no")


@pytest.mark.parametrize("op", ["member_add", "member_update", "join"])
@pytest.mark.parametrize("field", ["peer_address", "client_address"])
@pytest.mark.parametrize(
    "address", ["nonsense", "h:0", "h:65536", ":1", "a b:1", "::1:5", "$HOST:1", "ü:1", "-h:1"]
)
def test_invalid_address_is_not_forwarded(op: str, field: str, address: str) -> None:
    harness = create_gateway("admin")
    fields: dict[str, Any] = {"name": "n4", field: address}
    if op == "join":
        fields["disk_id"] = 7
    harness.send(operation(op, **fields), user="k")
    assert harness.error() == ("bad_request", "no")


def test_address_is_normalized() -> None:
    request = capture_admin_request(
        create_gateway("admin"), operation("member_add", name="n4", peer_address="tcp://h:1")
    )
    assert request.fields["peer_address"] == "h:1"


# -- Responses and retries -------------------------------------------------------------------------
@pytest.mark.parametrize("code", [Code.NO_LEADER, Code.NOT_LEADER, Code.CHANGE_PENDING])
def test_transient_rejection_is_retried_until_deadline(
    code: Code,
) -> None:
    harness = create_gateway("admin")
    msg = send_admin_op(harness, MEMBER_REMOVE)
    retries = 0
    while harness.now_us < 2 * TTL_US and not harness.responses:
        respond(harness, msg.batch, code, "not now")
        harness.wait(60_000)
        if harness.actor_messages:
            (msg,) = harness.actor_messages
            harness.actor_messages.clear()
            retries += 1
    assert retries > 10
    assert "not now" in harness.responses[0].outcome.error_message
    assert harness.error() == (code.name.lower(), "no")


def test_retry_carries_remaining_time() -> None:
    harness = create_gateway("admin")
    first = send_admin_op(harness, MEMBER_REMOVE)
    respond(harness, first.batch, Code.NOT_LEADER, "")
    harness.wait(60_000)
    (retry,) = harness.actor_messages
    assert (first.ttl_ms, retry.request) == (5_000, first.request)
    assert 4_900 <= retry.ttl_ms < 5_000


def test_request_waits_while_no_leader_is_known() -> None:
    harness = create_gateway("admin")
    respond(harness, send_admin_op(harness, MEMBER_REMOVE).batch, Code.NO_LEADER, "")
    harness.set_leader("")
    harness.wait(1_000_000)
    assert (harness.actor_messages, harness.responses) == ([], [])
    harness.set_leader("n2", 2)
    harness.wait(60_000)
    assert [type(msg) for msg in harness.actor_messages] == [AdminCall]


@pytest.mark.parametrize(
    ("code", "applied"), [(Code.MEMBER_NOT_FOUND, "no"), (Code.QUORUM_AT_RISK, "no")]
)
def test_permanent_rejection_is_returned_immediately(code: Code, applied: str) -> None:
    harness = create_gateway("admin")
    respond(harness, send_admin_op(harness, MEMBER_REMOVE).batch, code, "the reason", applied)
    assert "the reason" in harness.responses[0].outcome.error_message
    assert harness.error() == (code.name.lower(), applied)
    harness.wait(2 * TTL_US)
    assert (harness.responses, harness.actor_messages) == ([], [])


def test_change_with_unknown_outcome_is_not_retried() -> None:
    harness = create_gateway("admin")
    respond(harness, send_admin_op(harness, MEMBER_REMOVE).batch, Code.NOT_LEADER, "", "unknown")
    harness.wait(TTL_US)
    assert harness.error() == ("not_leader", "unknown")


@pytest.mark.parametrize(("op", "applied"), [(MEMBER_REMOVE, "unknown"), (MEMBER_LIST, "no")])
def test_lost_response_means_unknown_outcome_only_for_changes(op: RawOp, applied: str) -> None:
    harness = create_gateway("admin")
    send_admin_op(harness, op)
    harness.wait(2 * TTL_US)
    _code, actual_applied = harness.error()
    assert actual_applied == applied


def test_duplicate_and_unsolicited_responses_are_dropped() -> None:
    harness = create_gateway("admin")
    msg = send_admin_op(harness, MEMBER_LIST)
    respond(harness, msg.batch, Code.OK, {"leader": "n1"}, "yes")
    respond(harness, msg.batch, Code.OK, {"leader": "n2"}, "yes")
    respond(harness, 99, Code.OK, {}, "yes")
    (response,) = harness.responses
    assert (response.outcome.result, response.outcome.revision) == ({"leader": "n1"}, 0)


@pytest.mark.parametrize("payload", [b"", b"\xc1", b"\x01", b"\x93\x01", b"\xa1x", b"\x90"])
@pytest.mark.parametrize("code", [Code.OK, Code.MEMBER_NOT_FOUND, 9_999])
def test_malformed_response_means_unknown_outcome(payload: bytes, code: int) -> None:
    harness = create_gateway("admin")
    harness.handle(AdminResponse(send_admin_op(harness, MEMBER_REMOVE).batch, code, payload, "yes"))
    _code, applied = harness.error()
    assert applied == "unknown"


def test_admin_response_for_write_batch_is_ignored() -> None:
    """A faulty peer can send any batch number, which must not complete unrelated writes."""
    harness = GatewayHarness()
    harness.send(("put", b"k", b"v"))
    (batch,) = (msg.batch for msg in harness.actor_messages if isinstance(msg, Propose))
    respond(harness, batch, Code.OK, {})
    respond(harness, batch, Code.BAD_REQUEST, "no")
    respond(harness, 2**40, Code.OK, {})
    assert harness.responses == []


@pytest.mark.parametrize("op", [("put", b"k", b"v"), MEMBER_LIST])
def test_read_index_for_other_kind_of_batch_starts_no_read(op: RawOp) -> None:
    harness = GatewayHarness()
    harness.send(op)
    harness.handle(ReadIndexResponse(harness.actor_messages.pop().batch, 1))
    assert harness.actor_messages == []
    harness.wait(2 * TTL_US)
    assert len(harness.responses) == 1


@pytest.mark.parametrize("op", [("put", b"k", b"v"), ("get", b"k")])
@pytest.mark.parametrize("code", [Code.OK, 9_999])
def test_rejection_without_known_error_code_means_no_leader(op: RawOp, code: int) -> None:
    harness = GatewayHarness()
    harness.send(op, ttl_ms=10)
    harness.handle(Refused(harness.actor_messages[0].batch, code))
    harness.wait(TTL_US)
    assert harness.codes() == ["no_leader"]


def test_response_with_a_msgpack_timestamp_is_treated_as_malformed() -> None:
    harness = GatewayHarness()
    # This is msgpack for {"k": Timestamp(0)}.
    payload = b"\x81\xa1k\xd6\xff" + bytes(4)
    batch = send_admin_op(harness, MEMBER_REMOVE).batch
    harness.handle(AdminResponse(batch, Code.OK, payload, "yes"))
    assert harness.error() == ("timeout", "unknown")


def test_too_deeply_nested_response_is_treated_as_malformed() -> None:
    harness = GatewayHarness()
    # This is msgpack for {"k": [[...[1]...]]}.
    nested_payload = b"\x81\xa1k" + b"\x91" * 2_000 + b"\x01"
    harness.handle(
        AdminResponse(send_admin_op(harness, MEMBER_REMOVE).batch, Code.OK, nested_payload, "yes")
    )
    assert harness.error() == ("timeout", "unknown")


def test_only_read_only_requests_are_resent_to_new_leader() -> None:
    harness = create_gateway("admin")
    send_admin_op(harness, MEMBER_LIST)
    send_admin_op(harness, MEMBER_REMOVE)
    harness.set_leader("n2", 2)
    calls = [msg for msg in harness.actor_messages if isinstance(msg, AdminCall)]
    assert [read_request(call.request).op for call in calls] == ["member_list"]


def test_unexpected_rejection_type_causes_retry() -> None:
    """A correct leader rejects an `AdminCall` with `AdminResponse`, never with `Refused`."""
    harness = GatewayHarness()
    harness.handle(Refused(send_admin_op(harness, ("member_list",)).batch, Code.NOT_LEADER))
    harness.actor_messages.clear()
    harness.wait(100_000)
    assert [type(msg) for msg in harness.actor_messages] == [AdminCall]
