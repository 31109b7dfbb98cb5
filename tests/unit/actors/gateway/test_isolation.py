"""Tests that a user's load counts against that user's limits, and nobody else's.

`harness.authenticate(name, role, key)` authenticates a connection key by presenting a certificate,
and `user=` selects the key that sends a request.
"""

import gc
import sys

import pytest
from msgspec.structs import replace

from dkv._limits import KIB, MIB, MS
from dkv._packing import pack
from dkv._protocol.frames import PROTOCOL_VERSION
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.access import NO_RULES
from dkv_actors.core.messages.messages import AccessChanged, FromClient
from dkv_actors.core.principal import ETCD_PORT_PRINCIPAL
from dkv_actors.core.unsent import MAX_UNSENT_BYTES
from dkv_actors.gateway.intake import MAX_WAITING_BYTES
from dkv_actors.gateway.window import MAX_WINDOW
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.actors.pipes import Pipe
from tests.support.protocol.access import build_access
from tests.unit.actors.gateway.helpers import (
    LARGE_PUT,
    LIGHT_CLIENT,
    PUT,
    apply_proposal,
    build_messages,
    take_proposals,
    take_proposed_requests,
)

# A keep-alive for lease 7.
RENEW = ("lease_renew", 7)
OPS_PER_MESSAGE = 1_024


@pytest.fixture
def harness() -> GatewayHarness:
    """Return a gateway with three writers, who are also users of the etcd API."""
    harness = GatewayHarness(secure=True)
    harness.authenticate(ETCD_PORT_PRINCIPAL.name, "admin", "port")
    access = NO_RULES
    for name in ("anna", "bert", "cleo"):
        harness.authenticate(name, "writer", name)
        access = build_access(
            ("access_user_add", name), ("access_assign", name, "writer"), access=access
        )
    harness.handle(AccessChanged(access.pack()))
    return harness


def send_flood(harness: GatewayHarness, user: str, op: RawOp) -> None:
    """Send enough operations, over many connections, to exceed the user's limit."""
    for number in range(30):
        harness.send(*[op] * OPS_PER_MESSAGE, user=user, client=f"{user} {number}".encode())
    harness.wait(300 * MS)


def build_etcd_message(user: str, client: bytes, op: RawOp) -> FromClient:
    """Return a message that the etcd port sends on behalf of `user`."""
    # On the wire, the user's identity follows the fields of an ordinary message.
    frame = pack((PROTOCOL_VERSION, 1, 0, 0, 0, 5_000, [op], user, 1))
    return FromClient(client, "port", frame)


def test_lease_renewals_stay_within_proposal_window(harness: GatewayHarness) -> None:
    send_flood(harness, "anna", RENEW)
    assert len(take_proposed_requests(harness)) * OPS_PER_MESSAGE < MAX_WINDOW + OPS_PER_MESSAGE


@pytest.mark.parametrize("lease_owner", ["anna", "bert"])
@pytest.mark.parametrize("op", [PUT, RENEW], ids=["put", "lease_renew"])
@pytest.mark.ci
def test_lease_renewal_overtakes_flood(
    harness: GatewayHarness, op: RawOp, lease_owner: str
) -> None:
    send_flood(harness, "anna", op)
    in_flight = take_proposals(harness)
    # LIGHT_CLIENT is a connection that takes no part in the flood.
    harness.send(("lease_renew", 123_456), user=lease_owner, client=LIGHT_CLIENT)
    harness.wait(250 * MS)
    for proposal in in_flight:
        apply_proposal(harness, proposal)
    harness.wait(10 * MS)
    assert any(pack(123_456) in request for request in take_proposed_requests(harness))


def test_two_flooding_users_do_not_lock_out_third(harness: GatewayHarness) -> None:
    send_flood(harness, "anna", PUT)
    send_flood(harness, "bert", PUT)
    assert "busy" in harness.codes()
    harness.send(PUT, user="cleo")
    assert harness.codes() == []


def test_small_messages_on_many_connections_use_bounded_memory(harness: GatewayHarness) -> None:
    (message,) = build_messages(("put", b"k", bytes(19 * KIB)), user="anna")
    # MAX_WAITING_BYTES limits the total size of the requests that the gateway queues.
    count = MAX_WAITING_BYTES // len(message.frame)
    harness.handle(*[replace(message, client=b"%d" % number) for number in range(count)])
    assert harness.codes().count("busy") > count // 5


def test_unauthenticated_request_is_rejected_before_decoding(harness: GatewayHarness) -> None:
    """The frame is truncated, so decoding it would result in `bad_request`."""
    (message,) = build_messages(*[PUT] * 100)
    harness.send_frame(message.frame[:-1], user="unknown")
    assert harness.codes() == ["certificate_required"]


def test_etcd_users_have_separate_queue_limits(harness: GatewayHarness) -> None:
    message = build_etcd_message("anna", b"", LARGE_PUT)
    messages = [
        replace(message, client=b"%d" % number) for number in range(MAX_WAITING_BYTES // MIB)
    ]
    harness.handle(*messages, build_etcd_message("bert", LIGHT_CLIENT, LARGE_PUT))
    assert LIGHT_CLIENT not in [response.client for response in harness.responses]
    assert "busy" in harness.codes()


def test_etcd_users_have_separate_limits_on_unsent_responses(harness: GatewayHarness) -> None:
    harness.handle(
        build_etcd_message("anna", b"slow", PUT), build_etcd_message("bert", LIGHT_CLIENT, PUT)
    )
    # The pipe simulates the connection's queue of replies that the client has not read.
    Pipe(harness.gateway.unsent, b"slow").send(MAX_UNSENT_BYTES // 4)
    assert not harness.gateway.unsent.is_full(LIGHT_CLIENT)


def test_only_etcd_port_can_charge_another_user(harness: GatewayHarness) -> None:
    forged_message = build_etcd_message("bert", b"", PUT)
    assert harness.admission.find_charged_principal("anna", forged_message.frame) == "anna"


@pytest.mark.parametrize("user", ["unknown", "anna"])
@pytest.mark.parametrize(
    "ops", [[("compact",)], [("compact",), ()], [{}] * 2_000, [("txn", b"\xc1")]]
)
def test_rejected_message_is_freed_without_garbage_collection(
    harness: GatewayHarness, user: str, ops: list[RawOp]
) -> None:
    """A node rarely collects garbage, so messages in reference cycles would evade all limits."""
    (message,) = build_messages(*ops, user=user)
    refcount_before = sys.getrefcount(message)
    gc.disable()
    try:
        harness.handle(message)
        refcount_after = sys.getrefcount(message)
    finally:
        gc.enable()
    assert refcount_after == refcount_before


@pytest.mark.ci
@pytest.mark.parametrize(
    "op", [("lease_revoke", 7), ("delete_range",)], ids=["lease_revoke", "delete_range"]
)
def test_bulk_deletes_use_more_of_proposal_window_than_puts(
    harness: GatewayHarness, op: RawOp
) -> None:
    harness.handle(*build_messages(op, count=MAX_WINDOW, user="anna"))
    harness.wait(100 * MS)
    assert len(take_proposed_requests(harness)) <= MAX_WINDOW // 4
