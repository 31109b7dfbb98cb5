"""Tests that the gateway decodes messages fairly, so that a flood delays only its sender.

Each turn decodes messages up to a budget, and queues the rest.

`harness.authenticate(name, role, key)` authenticates a connection key by presenting a certificate,
and `user=` selects the key that sends a request.
"""

import pytest

from dkv._limits import CLIENT_WINDOW_BYTES, MAX_OPERATIONS_PER_MESSAGE, MIB, SECOND
from dkv._protocol.frames import pack_message
from dkv._protocol.schema import RawOp
from dkv_actors.core.messages.messages import CancelReads, ClientDisconnected, FromClient
from dkv_actors.core.unsent import MAX_UNSENT_BYTES_PER_CONNECTION
from dkv_actors.gateway.intake import MAX_WAITING_BYTES, TURN_BUDGET
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.actors.pipes import Pipe
from tests.support.protocol.requests import txn
from tests.unit.actors.gateway.helpers import (
    FLOODING_CLIENT,
    LARGE_PUT,
    LIGHT_CLIENT,
    PUT,
    build_messages,
    take_proposed_requests,
)

# A cheap operation, which the gateway serves without any other actor.
MEMBERS = ("members",)


def create_secure_gateway() -> GatewayHarness:
    """Return a gateway with a reader and a writer, whose connection keys are "a" and "b"."""
    harness = GatewayHarness(secure=True)
    harness.authenticate("anna", "reader", "a")
    harness.authenticate("bert", "writer", "b")
    return harness


def test_messages_beyond_turn_budget_are_decoded_in_immediate_next_turn() -> None:
    harness = GatewayHarness()
    harness.handle(*build_messages(MEMBERS, count=TURN_BUDGET + 5))
    # `deadline` is the time of the next turn, and 0 means immediately.
    assert (len(harness.codes()), harness.gateway.deadline) == (TURN_BUDGET, 0)
    harness.handle()
    assert len(harness.codes()) == 5
    assert harness.gateway.deadline > harness.now_us


@pytest.mark.parametrize("user", ["a", "unauthenticated"])
@pytest.mark.parametrize(
    "ops",
    [[()] * MAX_OPERATIONS_PER_MESSAGE, [("authenticate", b"anna:reader:other")], [MEMBERS]],
    ids=["empty", "authenticate", "cheap"],
)
@pytest.mark.ci
def test_flood_on_many_connections_delays_put_by_at_most_one_turn(
    user: str, ops: list[RawOp]
) -> None:
    harness = create_secure_gateway()
    clients = [b"%d" % number for number in range(300)]
    harness.handle(*[build_messages(*ops, client=client, user=user)[0] for client in clients * 9])
    # LIGHT_CLIENT is a connection that takes no part in the flood.
    harness.send(PUT, user="b", client=LIGHT_CLIENT)
    harness.handle()
    assert len(take_proposed_requests(harness)) == 1
    assert harness.gateway.deadline == 0, "part of the flood should still be queued"


@pytest.mark.parametrize("op", [PUT, ()], ids=["put", "empty"])
def test_small_request_overtakes_bulk_connections_of_same_user(op: RawOp) -> None:
    """A message of empty operations is only 1 KiB long, but as expensive as a message of puts."""
    harness = create_secure_gateway()
    ops = [op] * MAX_OPERATIONS_PER_MESSAGE
    flood = [build_messages(*ops, client=b"%d" % number, user="a")[0] for number in range(40)]
    harness.handle(*flood * 2)
    harness.responses.clear()
    harness.send(MEMBERS, user="a", client=LIGHT_CLIENT)
    assert harness.responses[0].client == LIGHT_CLIENT
    assert harness.responses[0].outcome.ok


@pytest.mark.parametrize("op_count", [TURN_BUDGET + 1, MAX_OPERATIONS_PER_MESSAGE])
@pytest.mark.ci
def test_flood_of_large_messages_keeps_to_turn_budget_on_average(op_count: int) -> None:
    harness = create_secure_gateway()
    harness.handle(*build_messages(*[MEMBERS] * op_count, count=50, user="a"))
    turns = 40
    for _ in range(turns - 1):
        harness.handle()
    excess = len(harness.codes()) - turns * TURN_BUDGET
    assert abs(excess) <= MAX_OPERATIONS_PER_MESSAGE


def test_very_costly_message_delays_large_message_of_another_user_only_briefly() -> None:
    harness = create_secure_gateway()
    harness.handle(
        *build_messages(*[("status",)] * MAX_OPERATIONS_PER_MESSAGE, count=2, user="a"),
        *build_messages(*[PUT] * MAX_OPERATIONS_PER_MESSAGE, client=LIGHT_CLIENT, user="b"),
    )
    for _ in range(10):
        harness.handle()
    assert take_proposed_requests(harness)


@pytest.mark.parametrize("user", ["a", "unauthenticated"])
def test_turn_verifies_few_certificates(user: str) -> None:
    """The `authenticate` operation is small but expensive, because it needs a signature check."""
    harness = create_secure_gateway()
    harness.handle(*build_messages(("authenticate", b"anna:reader:other"), count=100, user=user))
    assert len(harness.responses) <= 8


@pytest.mark.parametrize("last_op", [PUT, ("unknown",)], ids=["valid", "invalid"])
@pytest.mark.parametrize("session", [0, 7])
def test_turn_decodes_few_large_transactions(last_op: RawOp, session: int) -> None:
    """Each decoded message, valid or not, results in either a proposal or an error response."""
    harness = GatewayHarness()
    deletes = [("delete", b"%d" % number) for number in range(127)]
    ops = [txn(*deletes, last_op)]
    if session:
        ops.append(PUT)
    frame = pack_message(1, ops, session=session, first_sequence=1, lowest_sequence=1)
    harness.handle(*[FromClient(FLOODING_CLIENT, "insecure", frame)] * 100)
    assert 0 < len(take_proposed_requests(harness)) + len(harness.responses) <= 12


def test_lease_renewal_overtakes_messages_of_same_connection() -> None:
    harness = GatewayHarness()
    harness.handle(
        *build_messages(MEMBERS, count=20 * TURN_BUDGET), *build_messages(("lease_renew", 7))
    )
    harness.handle()
    assert len(take_proposed_requests(harness)) == 1


def test_lease_renewals_overtake_other_connections_in_insecure_mode() -> None:
    harness = GatewayHarness()
    flood = [build_messages(*[MEMBERS] * 10, client=b"%d" % number)[0] for number in range(100)]
    harness.handle(*flood * 20, *build_messages(*[("lease_renew", 7)] * 200, client=LIGHT_CLIENT))
    for _ in range(3):
        harness.handle()
    assert len(take_proposed_requests(harness)) == 1


@pytest.mark.parametrize("user", ["a", "unauthenticated"])
def test_message_starting_with_renewal_gets_no_extra_queue_capacity(user: str) -> None:
    harness = create_secure_gateway()
    frames = [pack_message(1, [first, LARGE_PUT]) for first in (PUT, ("lease_renew", 7))]
    # MAX_WAITING_BYTES is the capacity of the queue, and LARGE_PUT takes about 1 MiB of it.
    clients = [b"%d" % number for number in range(MAX_WAITING_BYTES // MIB)]
    flood = [FromClient(client, user, frame) for client in clients for frame in frames]
    harness.handle(*flood, *build_messages(LARGE_PUT, client=LIGHT_CLIENT, user="b"))
    assert LIGHT_CLIENT not in [response.client for response in harness.responses]


def test_connection_can_queue_little_more_than_client_send_window() -> None:
    harness = GatewayHarness()
    harness.handle(*build_messages(LARGE_PUT, count=CLIENT_WINDOW_BYTES // MIB))
    assert harness.codes() == []
    harness.handle(*build_messages(LARGE_PUT, count=CLIENT_WINDOW_BYTES // MIB))
    assert set(harness.codes()) == {"busy"}


def test_principal_is_limited_to_half_of_queue_except_for_small_messages() -> None:
    harness = create_secure_gateway()
    clients = [b"%d" % number for number in range(MAX_WAITING_BYTES // MIB)]
    flood = [build_messages(LARGE_PUT, client=client, user="b")[0] for client in clients]
    harness.handle(
        *flood,
        *build_messages(LARGE_PUT, user="a"),
        *build_messages(PUT, client=LIGHT_CLIENT, user="b"),
    )
    rejected_clients = [
        response.client for response in harness.responses if response.outcome.code == "busy"
    ]
    assert len(rejected_clients) == MAX_WAITING_BYTES // MIB // 2 - 1
    assert {FLOODING_CLIENT, LIGHT_CLIENT}.isdisjoint(rejected_clients)


def test_queued_messages_of_closed_connection_are_dropped() -> None:
    harness = GatewayHarness()
    harness.handle(
        *build_messages(MEMBERS, count=5 * TURN_BUDGET),
        *build_messages(("lease_renew", 7)),
        ClientDisconnected(FLOODING_CLIENT),
    )
    harness.wait(SECOND)
    assert len(harness.responses) == TURN_BUDGET
    assert harness.actor_messages == [CancelReads(frozenset({b"flood"}))]
    # Neither queued requests nor unsent replies are still counted against any limit.
    assert (harness.gateway._intake._limiter.total, harness.gateway.unsent.principals) == (0, {})


def test_client_that_reads_no_replies_is_rejected_without_decoding() -> None:
    harness = GatewayHarness()
    # The pipe simulates the connection's queue of replies that the client has not read.
    pipe = Pipe(harness.gateway.unsent, b"c1")
    pipe.send(2 * MAX_UNSENT_BYTES_PER_CONNECTION)
    harness.send(MEMBERS, MEMBERS)
    # "no" means that the request was definitely not applied.
    assert harness.error() == ("busy", "no")
    pipe.take_all()
    harness.send(MEMBERS)
    assert harness.codes() == ["ok"]
