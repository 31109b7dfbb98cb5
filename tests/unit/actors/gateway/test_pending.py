"""A node's places: what a request counts, what one name may hold, and when places become free."""

import pytest

from dkv.limits import (
    KIB,
    MAX_OPERATIONS_PER_MESSAGE,
    MAX_REQUESTS_PER_CONNECTION,
    MAX_REQUESTS_PER_PRINCIPAL,
    MS,
    SECOND,
)
from dkv.messages.messages import Propose
from dkv.protocol.ops import OPERATIONS, operation
from dkv.protocol.schema import RawOp
from dkv_actors.gateway.writes import MAX_WINDOW
from tests.support.gateway_harness import GatewayHarness

GET = ("get", b"k")
PUT = ("put", b"k", b"v")
LARGE = ("put", b"k", bytes(512 * KIB))
STATUS = ("status",)
LIST = ("member_list",)
COUNT = operation("list", count_only=True, serializable=True)
LONG = 600_000  # ms
PER_CONNECTION = MAX_REQUESTS_PER_CONNECTION // (1 + OPERATIONS["status"].weight)


def secured() -> GatewayHarness:
    front = GatewayHarness(secure=True)
    front.present("anna", "writer", "a")
    front.present("bert", "writer", "b")
    return front


def in_flight(front: GatewayHarness) -> int:
    return front.gateway.status()["in_flight"]


def end(front: GatewayHarness, client: bytes) -> None:
    front.gateway.notify_connection_closed(client)
    front.handle()


# -- shares ----------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("op", "count"),
    [(GET, MAX_REQUESTS_PER_PRINCIPAL), (LARGE, MAX_REQUESTS_PER_PRINCIPAL // 129 + 1)],
    ids=["requests", "bytes"],
)
def test_the_connections_of_one_name_leave_places_to_others(op: RawOp, count: int) -> None:
    front = secured()
    for number in range(count):
        front.send(op, user="a", client=b"%d" % (number % 8), ttl_ms=LONG)
    assert front.codes() == []
    front.send(op, user="a", client=b"another")
    assert "anna has too many" in front.responses[0].outcome.error["words"]  # type: ignore[index]
    assert front.codes() == ["busy"]
    front.send(op, user="b", client=b"bert")
    assert front.codes() == []


@pytest.mark.parametrize("op", [GET, PUT])
def test_every_operation_of_a_message_counts(op: RawOp) -> None:
    front = secured()
    for _ in range(MAX_REQUESTS_PER_CONNECTION // MAX_OPERATIONS_PER_MESSAGE):
        front.send(*[op] * MAX_OPERATIONS_PER_MESSAGE, user="a", ttl_ms=1_000)
    assert in_flight(front) == MAX_REQUESTS_PER_CONNECTION
    assert front.codes() == []
    front.send(op, user="a")
    assert front.codes() == ["busy"]
    front.wait(2 * SECOND)
    assert in_flight(front) == 0


@pytest.mark.parametrize("op", [STATUS, LIST, ("tail", 0, 0, 0, 1, 1_000)])
def test_few_costly_requests_of_a_connection_are_under_way(op: RawOp) -> None:
    front = secured()
    front.present("anna", "admin", "root")
    front.send(*[op] * 1_000, user="root")
    assert front.codes().count("busy") == 1_000 - PER_CONNECTION
    front.send(op, user="root", client=b"other")
    assert "busy" not in front.codes()


def test_joins_of_a_connection_are_fewer_still() -> None:
    front = secured()
    front.present("anna", "admin", "root")
    front.send(*[operation("join", name="n1", disk=5, level=1)] * 1_000, user="root")
    assert 0 < 1_000 - front.codes().count("busy") < PER_CONNECTION


def test_what_costs_little_is_answered_on_a_full_connection() -> None:
    front = secured()
    for _ in range(MAX_REQUESTS_PER_CONNECTION):
        front.send(GET, user="a")
    front.send(("members",), ("members",), user="a")
    assert front.codes() == ["ok", "ok"]


# -- status ----------------------------------------------------------------------------------------
def test_a_status_is_answered_in_its_turn() -> None:
    front = secured()
    front.send(STATUS, STATUS, user="a")
    assert (front.codes(), in_flight(front), front.actor_messages) == (["ok", "ok"], 0, [])


# -- connections that have ended -------------------------------------------------------------------
@pytest.mark.parametrize("leader", ["n1", ""])
@pytest.mark.parametrize("op", [GET, PUT, LARGE, LIST, STATUS, COUNT])
def test_an_ended_connection_holds_no_places(op: RawOp, leader: str) -> None:
    front = secured()
    front.set_leader(leader, 2)
    for _ in range(10):
        front.send(op, user="a", client=b"gone", ttl_ms=LONG)
    front.send(GET, user="b", client=b"stays", ttl_ms=LONG)
    end(front, b"gone")
    front.wait(50 * MS)
    assert in_flight(front) == 1
    assert {told.client for told in front.responses} <= {b"gone"}
    assert [b for b in front.gateway._tracker.batches.values() if len(b.requests) > 1] == []


def test_a_client_has_no_more_writes_proposed_by_connecting_again_and_again() -> None:
    front = secured()
    for number in range(10):
        front.send(*[PUT] * (MAX_WINDOW // 4), user="a", client=b"%d" % number, ttl_ms=LONG)
        end(front, b"%d" % number)
        front.wait(50 * MS)
    assert len([x for x in front.actor_messages if isinstance(x, Propose)]) == 4
    assert in_flight(front) == 0


def test_queued_writes_of_an_ended_connection_are_not_proposed() -> None:
    front = secured()
    front.set_leader("", 2)
    for _ in range(10):
        front.send(PUT, user="a", client=b"gone", ttl_ms=LONG)
    end(front, b"gone")
    front.set_leader("n2", 3)
    assert [x for x in front.actor_messages if isinstance(x, Propose)] == []


def test_connections_that_come_and_go_are_looked_at_twenty_times_a_second() -> None:
    front = secured()
    front.set_leader("", 2)
    for client in (b"first", b"second"):
        for _ in range(10):
            front.send(PUT, user="a", client=client, ttl_ms=LONG)
        end(front, client)
    assert in_flight(front) == 10
    front.wait(50 * MS)
    assert in_flight(front) == 0
