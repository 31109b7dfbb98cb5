"""Tests for how the gateway batches and pipelines writes.

The window limits the total cost of the writes that are proposed but not yet applied. Further
writes wait in a queue that is fair between clients. A small put has a cost of 1.
"""

import pytest

from dkv._errors import Code
from dkv._limits import KIB, MS, SECOND
from dkv._protocol.schema import RawOp
from dkv_actors.core.limits import MAX_REQUESTS_PER_CONNECTION
from dkv_actors.core.messages.messages import Applied, ProposalsLost, Refused
from dkv_actors.gateway.window import LIGHT_LOAD_OPERATIONS, MAX_WINDOW, MIN_WINDOW
from dkv_actors.gateway.writes import BATCH_LINGER_US
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.protocol.requests import txn
from tests.unit.actors.gateway.helpers import (
    FLOODING_CLIENT,
    LIGHT_CLIENT,
    PUT,
    apply_proposal,
    build_messages,
    take_proposals,
    take_proposed_requests,
)

# Copying a prefix is so expensive that eight copies fill the window.
COPY = ("copy", b"a", b"b")


def test_write_is_proposed_immediately_under_light_load() -> None:
    harness = GatewayHarness()
    for _ in range(LIGHT_LOAD_OPERATIONS):
        harness.send(PUT)
        assert len(take_proposed_requests(harness)) == 1


def test_batch_grows_under_load_until_previous_batch_is_applied() -> None:
    harness = GatewayHarness()
    harness.handle(*build_messages(PUT, count=20))
    (first,) = take_proposals(harness)
    for _ in range(30):
        harness.send(PUT)
    assert take_proposals(harness) == []
    apply_proposal(harness, first)
    assert [len(msg.requests) for msg in take_proposals(harness)] == [30]


def test_batch_is_proposed_after_linger_time_if_commits_are_slow() -> None:
    harness = GatewayHarness()
    harness.handle(*build_messages(PUT, count=20))
    take_proposals(harness)
    for number in range(20):
        harness.send(PUT, client=b"%d" % number)
        harness.wait(BATCH_LINGER_US)
        assert len(take_proposed_requests(harness)) == 1


@pytest.mark.parametrize("op", [PUT, COPY, ("put", b"k", bytes(100 * KIB))])
@pytest.mark.ci
def test_write_waits_for_only_one_batch_when_flood_fills_window(op: RawOp) -> None:
    harness = GatewayHarness()
    harness.handle(*build_messages(op, count=3_000 if op is PUT else 200))
    harness.wait(10 * MS)
    first = take_proposals(harness)[0]
    harness.send(("put", b"light", b""), client=LIGHT_CLIENT)
    harness.wait(10 * MS)
    assert take_proposals(harness) == []
    harness.wait(60 * MS)
    apply_proposal(harness, first)
    assert any(b"light" in request for request in take_proposed_requests(harness))


@pytest.mark.parametrize(
    ("latencies_ms", "window"), [([1], MIN_WINDOW), ([100], MAX_WINDOW), ([1, 100], MAX_WINDOW)]
)
@pytest.mark.ci
def test_window_grows_with_commit_latency_but_not_with_backlog(
    latencies_ms: list[int], window: int
) -> None:
    harness = GatewayHarness()
    for latency_ms in latencies_ms:
        harness.send(PUT)
        harness.wait(latency_ms * MS)
        apply_proposal(harness, harness.take_actor_message())
    harness.handle(*build_messages(PUT, count=3 * MAX_WINDOW))
    for _ in range(2):
        harness.wait(100 * MS)
        in_flight = take_proposals(harness)
        assert sum(len(msg.requests) for msg in in_flight) == window
        for msg in in_flight:
            apply_proposal(harness, msg)


def test_bytes_in_flight_follow_what_the_cluster_commits() -> None:
    harness = GatewayHarness()
    harness.send(PUT)
    apply_proposal(harness, harness.take_actor_message())
    harness.handle(*build_messages(("put", b"k", bytes(63 * KIB)), count=60, ttl_ms=60_000))
    counts = []
    for latency_ms in (20, 20, 2_000, 20):
        in_flight = take_proposals(harness)
        counts.append(sum(len(msg.requests) for msg in in_flight))
        harness.wait(latency_ms * MS)
        harness.handle(*[Applied(msg.batch, ()) for msg in in_flight])
    assert counts == [4, 8, 16, 4]


@pytest.mark.parametrize(
    "ops", [[COPY] * 9, [txn(("lease_revoke", 1))]], ids=["copy", "lease_revoke"]
)
def test_short_deadlines_do_not_let_expensive_writes_exceed_window(ops: list[RawOp]) -> None:
    harness = GatewayHarness()
    for _ in range(20):
        harness.send(*ops, ttl_ms=10)
        harness.wait(20 * MS)
    assert len(take_proposed_requests(harness)) == 8


@pytest.mark.parametrize("event", ["applied", "refused", "new leader", "lost"])
def test_abandoned_batches_eventually_free_window(event: str) -> None:
    harness = GatewayHarness()
    harness.send(*[COPY] * 8, ttl_ms=10)
    harness.wait(20 * MS)
    in_flight = take_proposals(harness)
    harness.send(*[COPY] * 9, ttl_ms=60_000)
    assert take_proposals(harness) == []
    if event == "applied":
        harness.wait(100 * MS)
        harness.handle(*[Applied(msg.batch, ()) for msg in in_flight])
    elif event == "refused":
        harness.handle(*[Refused(msg.batch, Code.DISK_LOW) for msg in in_flight])
    elif event == "new leader":
        harness.set_leader("n2", 2)
    else:
        harness.wait(10 * SECOND)
        assert take_proposals(harness) == []
        harness.handle(ProposalsLost(tuple(msg.batch for msg in in_flight)))
    assert len(take_proposed_requests(harness)) == 8


def test_write_that_expires_in_queue_is_rejected_and_not_proposed() -> None:
    harness = GatewayHarness()
    harness.handle(*build_messages(PUT, count=MAX_WINDOW + 100, ttl_ms=50))
    harness.wait(200 * MS)
    assert len(take_proposed_requests(harness)) == MAX_WINDOW
    outcomes = [(response.outcome.code, response.outcome.applied) for response in harness.responses]
    assert outcomes.count(("busy", "no")) == 100


@pytest.mark.parametrize(("leader", "code"), [("n1", "busy"), ("", "no_leader")])
@pytest.mark.parametrize("op", [PUT, ("lease_renew", 7)], ids=["put", "lease_renew"])
def test_write_that_expires_during_batching_reports_cause(
    op: RawOp, leader: str, code: str
) -> None:
    harness = GatewayHarness()
    harness.handle(*build_messages(op, count=LIGHT_LOAD_OPERATIONS + 1))
    harness.send(op, client=LIGHT_CLIENT, ttl_ms=1)
    harness.set_leader(leader)
    harness.wait(100 * MS)
    assert harness.codes() == [code]


@pytest.mark.ci
def test_one_connection_cannot_exhaust_gateway_capacity() -> None:
    harness = GatewayHarness()
    harness.handle(*build_messages(PUT, count=MAX_REQUESTS_PER_CONNECTION + 1))
    harness.wait(MS)
    (response,) = harness.responses
    assert (response.client, response.outcome.code, response.outcome.applied) == (
        FLOODING_CLIENT,
        "busy",
        "no",
    )
    assert "this connection" in response.outcome.error_message
    harness.send(PUT, client=LIGHT_CLIENT)
    assert len(harness.responses) == 1
