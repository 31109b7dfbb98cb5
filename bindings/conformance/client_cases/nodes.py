"""Conformance cases for failover, leader routing and member discovery.

They test the rules C40 to C45 of docs/protocol.md. The harness runs the client against fake nodes
named n1, n2 and so on. `harness.handler` overrides their replies, or returns None for the default.
"""

import socket

from bindings.conformance.case import NO_REPLY, client_case, expect, expect_ok, on_every, reject
from bindings.conformance.fake_node import FakeReply, ReceivedOp
from bindings.conformance.harness import HOST, Harness, free_port

_WRITES = 8
# How long after a write has reached a silent leader the other nodes report a new one.
_ELECTION_S = 0.3
# A retry that comes sooner than this was not caused by a timeout (C21).
_MIN_ATTEMPT_TIMEOUT_S = 1.0
_SLOW_REPLY_S = 0.9
# The most `members` requests that a client may send while it waits for one slow reply.
_MAX_PROBES = 60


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


def _introduce_leader(harness: Harness) -> None:
    """Let the client open a session, and learn from every node that n1 leads in term 5."""
    harness.term = 5
    expect_ok(harness, harness.call("put", key=b"k", value=b"first"), "a put request")
    harness.run_for(0.3)
    # A client without a background thread only handles new connections during a call.
    for _ in range(_WRITES):
        expect_ok(harness, harness.call("put", key=b"k", value=b"again"), "a put request")


def _replace_leader_after_next_put(harness: Harness) -> list[ReceivedOp]:
    """Freeze n1, and elect n2 soon after the next put.

    Returns:
        A list to which all later puts will be added.
    """
    puts: list[ReceivedOp] = []

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name == "put":
            puts.append(request)
        if puts and request.at_s >= puts[0].at_s + _ELECTION_S:
            harness.leader = "n2"
            harness.term = 6
        return NO_REPLY if request.node == "n1" else None

    harness.handler = handler
    return puts


@client_case("C45", node_count=3)
def silent_leader_is_replaced(harness: Harness) -> None:
    """Check that a write moves to the new leader before it times out, and later calls follow."""
    _introduce_leader(harness)
    puts = _replace_leader_after_next_put(harness)
    for value in (b"1", b"2"):
        expect_ok(harness, harness.call("put", key=b"k", value=value), "a put request")
    destinations = [put.node for put in puts]
    expect(
        destinations == ["n1", "n2", "n2"],
        f"n2 replaced n1 as the leader, but two writes were sent to {', '.join(destinations)}",
    )
    attempt, retry, _next_write = puts
    waited_s = retry.at_s - attempt.at_s
    expect(
        waited_s < _MIN_ATTEMPT_TIMEOUT_S,
        f"a new leader was elected after {_ELECTION_S}s, but the client waited {waited_s:.1f}s",
    )
    for _ in harness.nodes:
        expect_ok(harness, harness.call("get", key=b"k"), "a get request")
    expect(
        all(get.node != "n1" for get in harness.received("get")),
        "the client sent a read to the former leader, which is still silent",
    )


@client_case("C45", node_count=3)
def slow_leader_is_kept(harness: Harness) -> None:
    """Check that a slow write causes few probes, and no retry if they name an earlier leader."""
    _introduce_leader(harness)
    harness.leader = "n3"
    harness.term = 4
    harness.handler = on_every(
        "put", lambda request: [harness.process(request)._replace(delay_s=_SLOW_REPLY_S)]
    )
    before = len(harness.requests)
    expect_ok(harness, harness.call("put", key=b"k", value=b"1"), "a slow put request")
    names = [request.name for request in harness.requests[before:]]
    expect(
        names.count("put") == 1,
        "the client resent a slow write, although only the leader of an earlier term was reported",
    )
    expect(
        names.count("members") <= _MAX_PROBES,
        f"the client sent {names.count('members')} `members` requests in {_SLOW_REPLY_S}s "
        f"(limit {_MAX_PROBES})",
    )


@client_case("C61", node_count=3, sessionless=True)
def sessionless_write_stays_with_silent_leader(harness: Harness) -> None:
    """Check that a leader change does not make the client repeat a write without a session."""
    _introduce_leader(harness)
    puts = _replace_leader_after_next_put(harness)
    harness.wait_for_outcome(
        harness.call("put", key=b"k", value=b"1", session=False, timeout_ms=1_000)
    )
    expect(len(puts) == 1, f"the client sent a sessionless write {len(puts)} times")
