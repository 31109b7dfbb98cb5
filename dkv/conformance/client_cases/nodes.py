"""Conformance cases for failover, leader routing and member discovery.

They test the rules C40 to C44 of docs/protocol.md. The harness runs the client against fake nodes
named n1, n2 and so on. `harness.handler` overrides their replies, or returns None for the default.
"""

import socket

from dkv.conformance.case import NO_REPLY, client_case, expect, expect_ok, reject
from dkv.conformance.fake_node import FakeReply, ReceivedOp
from dkv.conformance.harness import HOST, Harness, free_port

_WRITES = 8


@client_case("C40", node_count=2)
def first_endpoint_is_down(harness: Harness) -> None:
    """Check that the client skips an endpoint that refuses connections."""
    harness.endpoints = [f"{HOST}:{free_port()}", *harness.endpoints]
    for index in range(3):
        expect_ok(harness, harness.call("put", key=b"k", value=b"%d" % index), "a put request")
    expect_ok(harness, harness.call("get", key=b"k"), "a get request")


@client_case("C40")
def first_endpoint_hangs(harness: Harness) -> None:
    """Check that the client skips an endpoint that accepts connections but never sends data."""
    with socket.create_server((HOST, 0)) as listener:
        harness.endpoints = [f"{HOST}:{listener.getsockname()[1]}", *harness.endpoints]
        expect_ok(harness, harness.call("put", key=b"k", value=b"v"), "a put request")
        expect_ok(harness, harness.call("get", key=b"k"), "a get request")


def _hang_first_recipient(harness: Harness, op: str) -> list[str]:
    """Make the first node that receives the operation `op` stop replying.

    Returns:
        A list to which that node's name will be added.
    """
    hung_nodes: list[str] = []

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name == op and not hung_nodes:
            hung_nodes.append(request.node)
        return NO_REPLY if request.node in hung_nodes else None

    harness.handler = handler
    return hung_nodes


@client_case("C41", node_count=2)
def failover_after_timeout(harness: Harness) -> None:
    """Check that a read is retried on another node if no reply arrives."""
    expect_ok(harness, harness.call("get", key=b"k"), "a get request")
    hung_nodes = _hang_first_recipient(harness, "get")
    expect_ok(
        harness,
        harness.call("get", key=b"k", timeout_ms=6_000),
        "a get request sent to an unresponsive node",
    )
    expect(hung_nodes, "the client never sent the get request")


@client_case("C42", node_count=2)
def failover_after_disconnect(harness: Harness) -> None:
    """Check that a write is retried on another node if the connection is lost."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"1"), "a put request")
    stopped_nodes: list[str] = []

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name != "put" or stopped_nodes:
            return None
        stopped_nodes.append(request.node)
        harness.stop_node(request.node)
        return NO_REPLY

    harness.handler = handler
    expect_ok(harness, harness.call("put", key=b"k", value=b"2", timeout_ms=6_000), "a put request")
    expect(stopped_nodes, "the client never sent the put request")


@client_case("C43", node_count=3)
def writes_go_to_the_leader(harness: Harness) -> None:
    """Check that most writes go directly to the leader, before and after a leader change."""
    harness.leader = "n2"

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name == "put" and request.node != harness.leader and request.node == "n2":
            return reject("not_leader", leader=harness.leader)
        return None

    harness.handler = handler
    expect_ok(harness, harness.call("put", key=b"k", value=b"first"), "a put request")
    harness.run_for(0.3)
    for leader in ("n2", "n3"):
        harness.leader = leader
        before = len(harness.received("put"))
        for index in range(_WRITES):
            expect_ok(harness, harness.call("put", key=b"k", value=b"%d" % index), "a put request")
        destinations = [request.node for request in harness.received("put")[before:]]
        fraction = destinations.count(leader) / len(destinations)
        expect(
            fraction > 0.6,
            f"the leader is {leader}, but the client sent its writes to {', '.join(destinations)}",
        )


@client_case("C44", node_count=3)
def members_are_discovered(harness: Harness) -> None:
    """Stop the only configured node, so that the client must use nodes from the member list."""
    harness.endpoints = harness.endpoints[:1]
    harness.leader = "n2"
    expect_ok(harness, harness.call("put", key=b"k", value=b"1"), "a put request")
    harness.wait_for(lambda: any(request.node != "n1" for request in harness.requests), 1.0)
    harness.stop_node("n1")
    expect_ok(harness, harness.call("put", key=b"k", value=b"2", timeout_ms=4_000), "a put request")
