"""Tests for the limits on requests in flight, per connection and per principal.

A large or expensive request counts as several ordinary requests.

`harness.authenticate(name, role, key)` authenticates a connection key by presenting a certificate,
and `user=` selects the key that sends a request.
"""

import pytest

from dkv._limits import KIB, MAX_OPERATIONS_PER_MESSAGE, MS, SECOND
from dkv._protocol.ops import OPERATIONS, operation
from dkv._protocol.schema import RawOp
from dkv_actors.core.limits import MAX_REQUESTS_PER_CONNECTION, MAX_REQUESTS_PER_PRINCIPAL
from dkv_actors.core.messages.messages import ClientDisconnected, Propose
from dkv_actors.gateway.requests import BYTES_PER_COST_UNIT
from dkv_actors.gateway.window import MAX_WINDOW
from tests.support.actors.gateway_harness import GatewayHarness

GET = ("get", b"k")
PUT = ("put", b"k", b"v")
LARGE_PUT = ("put", b"k", bytes(512 * KIB))
LARGE_PUT_COST = 1 + 512 * KIB // BYTES_PER_COST_UNIT
STATUS = ("status",)
MEMBER_LIST = ("member_list",)
COUNT_KEYS = operation("list", count_only=True, serializable=True)
LONG_TTL_MS = 600_000
# An operation's `weight` is its extra cost, where a small get costs 1.
MAX_EXPENSIVE_REQUESTS_PER_CONNECTION = MAX_REQUESTS_PER_CONNECTION // (
    1 + OPERATIONS["status"].weight
)


def create_secure_gateway() -> GatewayHarness:
    """Return a gateway with two writers, whose connection keys are "a" and "b"."""
    harness = GatewayHarness(secure=True)
    harness.authenticate("anna", "writer", "a")
    harness.authenticate("bert", "writer", "b")
    return harness


def count_in_flight(harness: GatewayHarness) -> int:
    return harness.gateway.status().in_flight


def close_connection(harness: GatewayHarness, client: bytes) -> None:
    harness.handle(ClientDisconnected(client))


# -- Limits ----------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("op", "count"),
    [
        (GET, MAX_REQUESTS_PER_PRINCIPAL),
        (LARGE_PUT, MAX_REQUESTS_PER_PRINCIPAL // LARGE_PUT_COST + 1),
    ],
    ids=["requests", "bytes"],
)
@pytest.mark.ci
def test_principal_at_its_limit_leaves_capacity_for_others(op: RawOp, count: int) -> None:
    harness = create_secure_gateway()
    for number in range(count):
        harness.send(op, user="a", client=b"%d" % (number % 8), ttl_ms=LONG_TTL_MS)
    assert harness.codes() == []
    harness.send(op, user="a", client=b"another")
    assert "anna has too many" in harness.responses[0].outcome.error_message
    assert harness.codes() == ["busy"]
    harness.send(op, user="b", client=b"bert")
    assert harness.codes() == []


@pytest.mark.parametrize("op", [GET, PUT])
def test_every_operation_of_message_counts_toward_limit(op: RawOp) -> None:
    harness = create_secure_gateway()
    for _ in range(MAX_REQUESTS_PER_CONNECTION // MAX_OPERATIONS_PER_MESSAGE):
        harness.send(*[op] * MAX_OPERATIONS_PER_MESSAGE, user="a", ttl_ms=1_000)
    assert count_in_flight(harness) == MAX_REQUESTS_PER_CONNECTION
    assert harness.codes() == []
    harness.send(op, user="a")
    assert harness.codes() == ["busy"]
    harness.wait(2 * SECOND)
    assert count_in_flight(harness) == 0


# "tail" is a long poll for new log entries.
@pytest.mark.parametrize("op", [STATUS, MEMBER_LIST, ("tail", 0, 1, 1_000)])
def test_connection_can_have_few_expensive_requests_in_flight(op: RawOp) -> None:
    harness = create_secure_gateway()
    harness.authenticate("anna", "admin", "root")
    harness.send(*[op] * 1_000, user="root")
    assert harness.codes().count("busy") == 1_000 - MAX_EXPENSIVE_REQUESTS_PER_CONNECTION
    harness.send(op, user="root", client=b"other")
    assert "busy" not in harness.codes()


def test_join_costs_more_than_other_expensive_requests() -> None:
    harness = create_secure_gateway()
    harness.authenticate("anna", "admin", "root")
    # `disk` identifies the joining node's data directory, and `level` its supported features.
    harness.send(*[operation("join", name="n1", disk_id=5, feature_level=1)] * 1_000, user="root")
    assert 0 < 1_000 - harness.codes().count("busy") < MAX_EXPENSIVE_REQUESTS_PER_CONNECTION


@pytest.mark.ci
def test_cheap_requests_are_served_on_full_connection() -> None:
    harness = create_secure_gateway()
    for _ in range(MAX_REQUESTS_PER_CONNECTION):
        harness.send(GET, user="a")
    # The node answers "members" from its own state, whereas "member_list" asks the leader.
    harness.send(("members",), ("members",), user="a")
    assert harness.codes() == ["ok", "ok"]


def test_status_is_served_immediately() -> None:
    harness = create_secure_gateway()
    harness.send(STATUS, STATUS, user="a")
    assert harness.codes() == ["ok", "ok"]
    assert count_in_flight(harness) == 0
    assert harness.actor_messages == []


# -- Closed connections ----------------------------------------------------------------------------
@pytest.mark.parametrize("leader", ["n1", ""])
@pytest.mark.parametrize("op", [GET, PUT, LARGE_PUT, MEMBER_LIST, STATUS, COUNT_KEYS])
def test_closing_connection_releases_its_capacity(op: RawOp, leader: str) -> None:
    harness = create_secure_gateway()
    harness.set_leader(leader, 2)
    for _ in range(10):
        harness.send(op, user="a", client=b"closed", ttl_ms=LONG_TTL_MS)
    harness.send(GET, user="b", client=b"open", ttl_ms=LONG_TTL_MS)
    close_connection(harness, b"closed")
    harness.wait(50 * MS)
    assert count_in_flight(harness) == 1
    assert {response.client for response in harness.responses} <= {b"closed"}
    assert all(len(batch.requests) <= 1 for batch in harness.gateway._tracker.batches.values())


def test_reconnecting_does_not_bypass_limit_on_proposed_writes() -> None:
    """At most `MAX_WINDOW` puts may be proposed but not yet applied."""
    harness = create_secure_gateway()
    for number in range(10):
        harness.send(
            *[PUT] * (MAX_WINDOW // 4), user="a", client=b"%d" % number, ttl_ms=LONG_TTL_MS
        )
        close_connection(harness, b"%d" % number)
        harness.wait(50 * MS)
    assert len([msg for msg in harness.actor_messages if isinstance(msg, Propose)]) == 4
    assert count_in_flight(harness) == 0


def test_queued_writes_of_closed_connection_are_not_proposed() -> None:
    harness = create_secure_gateway()
    harness.set_leader("", 2)
    for _ in range(10):
        harness.send(PUT, user="a", client=b"closed", ttl_ms=LONG_TTL_MS)
    close_connection(harness, b"closed")
    harness.set_leader("n2", 3)
    assert [msg for msg in harness.actor_messages if isinstance(msg, Propose)] == []


def test_closed_connections_are_cleaned_up_at_most_every_50_ms() -> None:
    harness = create_secure_gateway()
    harness.set_leader("", 2)
    for client in (b"first", b"second"):
        for _ in range(10):
            harness.send(PUT, user="a", client=client, ttl_ms=LONG_TTL_MS)
        close_connection(harness, client)
    assert count_in_flight(harness) == 10
    harness.wait(50 * MS)
    assert count_in_flight(harness) == 0
