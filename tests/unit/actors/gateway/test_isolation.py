"""Whatever a user sends counts against its own share, and against nobody else's."""

import gc
import sys

import pytest
from msgspec.structs import replace

from dkv.kv.access import UNRESTRICTED
from dkv.limits import KIB, MAX_UNSENT_BYTES, MAX_WAITING_BYTES, MIB, MS
from dkv.messages.messages import AccessChanged, FromClient
from dkv.packing import pack
from dkv.protocol.frames import PROTOCOL_VERSION
from dkv.protocol.schema import RawOp
from dkv_actors.gateway.principal import ETCD_PORT
from dkv_actors.gateway.writes import MAX_WINDOW
from tests.support.gateway_harness import GatewayHarness
from tests.support.pipes import Pipe
from tests.unit.actors.gateway.test_intake import GENTLE, LARGE, PUT, apply, messages, proposed

RENEW = ("renew", 7)
BATCH = 1_024


@pytest.fixture
def front() -> GatewayHarness:
    """A gateway with three writers, who are also users of the etcd port."""
    harness = GatewayHarness(secure=True)
    harness.present(ETCD_PORT.name, "admin", "port")
    access = UNRESTRICTED
    for name in ("anna", "bert", "cleo"):
        harness.present(name, "writer", name)
        access = access.set_user(name, "writer", None, "admin", 1)
    harness.handle(AccessChanged(access.pack()))
    return harness


def flood(front: GatewayHarness, user: str, op: RawOp) -> None:
    """Send a full batch on each of so many connections that the user's share overflows."""
    for number in range(30):
        front.send(*[op] * BATCH, user=user, client=f"{user} {number}".encode())
    front.wait(300 * MS)


def through_port(user: str, client: bytes, op: RawOp) -> FromClient:
    return FromClient(client, "port", pack((PROTOCOL_VERSION, 1, 0, 0, 0, 5_000, [op], user, 1)))


def test_renewals_stay_within_the_window(front: GatewayHarness) -> None:
    flood(front, "anna", RENEW)
    assert sum(len(each.requests) for each in proposed(front)) * BATCH < MAX_WINDOW + BATCH


@pytest.mark.parametrize("holder", ["anna", "bert"])
@pytest.mark.parametrize("op", [PUT, RENEW], ids=["put", "renew"])
def test_a_renewal_overtakes_a_flood(front: GatewayHarness, op: RawOp, holder: str) -> None:
    flood(front, "anna", op)
    under_way = proposed(front)
    front.send(("renew", 123_456), user=holder, client=GENTLE)
    front.wait(250 * MS)
    for batch in under_way:
        apply(front, batch)
    front.wait(10 * MS)
    assert any(pack(123_456) in request for each in proposed(front) for request in each.requests)


def test_two_users_that_fill_the_node_do_not_lock_out_a_third(front: GatewayHarness) -> None:
    flood(front, "anna", PUT)
    flood(front, "bert", PUT)
    assert "busy" in front.codes()
    front.send(PUT, user="cleo")
    assert front.codes() == []


def test_small_messages_on_many_connections_take_bounded_memory(front: GatewayHarness) -> None:
    (message,) = messages(("put", b"k", bytes(19 * KIB)), user="anna")
    count = MAX_WAITING_BYTES // len(message.frame)
    front.handle(*[replace(message, client=b"%d" % number) for number in range(count)])
    assert front.codes().count("busy") > count // 5


def test_an_unauthenticated_request_is_rejected_before_it_is_decoded(front: GatewayHarness) -> None:
    """Decoding would find that the frame is cut short, and answer `bad_request`."""
    (message,) = messages(*[PUT] * 100)
    front.send_frame(message.frame[:-1], user="unknown")
    assert front.codes() == ["certificate_needed"]


def test_users_of_the_etcd_port_wait_in_separate_shares(front: GatewayHarness) -> None:
    message = through_port("anna", b"", LARGE)
    many = [replace(message, client=b"%d" % number) for number in range(MAX_WAITING_BYTES // MIB)]
    front.handle(*many, through_port("bert", GENTLE, LARGE))
    assert GENTLE not in [told.client for told in front.responses]
    assert "busy" in front.codes()


def test_users_of_the_etcd_port_pay_for_their_own_unsent_responses(front: GatewayHarness) -> None:
    front.handle(through_port("anna", b"slow", PUT), through_port("bert", GENTLE, PUT))
    Pipe(front.gateway.unsent, b"slow").send(MAX_UNSENT_BYTES // 4)
    assert not front.gateway.unsent.is_full(GENTLE)


def test_only_the_etcd_port_can_charge_another_user(front: GatewayHarness) -> None:
    assert front.admission.find_account("anna", through_port("bert", b"", PUT).frame) == "anna"


@pytest.mark.parametrize("user", ["unknown", "anna"])
@pytest.mark.parametrize("ops", [[("begin",)], [("begin",), ()], [{}] * 2_000, [("txn", b"\xc1")]])
def test_a_rejected_message_is_freed_at_once(
    front: GatewayHarness, user: str, ops: list[RawOp]
) -> None:
    """No limit counts what waits for the garbage collector, which runs rarely in a node."""
    (message,) = messages(*ops, user=user)
    before = sys.getrefcount(message)
    gc.disable()
    try:
        front.handle(message)
        after = sys.getrefcount(message)
    finally:
        gc.enable()
    assert after == before


@pytest.mark.parametrize("op", [("revoke", 7), ("delete_range",)], ids=["revoke", "delete_range"])
def test_bulk_deletes_take_more_of_the_window_than_puts(front: GatewayHarness, op: RawOp) -> None:
    front.handle(*messages(op, count=MAX_WINDOW, user="anna"))
    front.wait(100 * MS)
    assert sum(len(each.requests) for each in proposed(front)) <= MAX_WINDOW // 4
