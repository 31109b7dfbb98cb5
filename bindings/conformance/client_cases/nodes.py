"""Conformance cases for timeouts, failover, leader routing and member discovery.

They test the rules C40 to C47 of docs/protocol.md. The harness runs the client against fake nodes
named n1, n2 and so on. `harness.handler` overrides their replies, or returns None for the default.
"""

import socket

from bindings.conformance.case import (
    NO_REPLY,
    Fields,
    client_case,
    expect,
    expect_ok,
    expect_uncertain,
    expect_unless_stalled,
    on_every,
    reject,
)
from bindings.conformance.fake_node import FakeReply, ReceivedOp
from bindings.conformance.harness import HOST, Harness
from dkv._limits import KIB

_WRITES = 8
# How long after a write has reached a silent leader the other nodes report a new one.
_ELECTION_S = 0.3
# A retry that comes sooner than this was not caused by a timeout (C21).
_MIN_ATTEMPT_TIMEOUT_S = 1.0
_SLOW_REPLY_S = 0.9
# The most `members` requests that a client may send while it waits for one slow reply.
_MAX_PROBES = 60
_NOTICE_INTERVAL_S = 0.5
# Notices that are sent for this long outlast every call.
_ENDLESS_NOTICES_S = 10.0
# A write of this size has a first timeout of 3 s instead of 1.5 s.
_LARGE_VALUE_BYTES = 1_536 * KIB
_LARGE_WRITE_REPLY_S = 2.0


@client_case("C40", node_count=2)
def first_endpoint_is_down(harness: Harness) -> None:
    """Check that the client skips an endpoint that refuses connections."""
    harness.endpoints = [f"{HOST}:{harness.reserve_port()}", *harness.endpoints]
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


def _notices(duration_s: float, interval_s: float = _NOTICE_INTERVAL_S) -> list[FakeReply]:
    """Return the progress notices for a request that is pending for this long."""
    return [FakeReply(delay_s=n * interval_s) for n in range(1, round(duration_s / interval_s))]


def _replace_leader_after_next_put(
    harness: Harness, old_leader_replies: list[FakeReply] = NO_REPLY
) -> list[ReceivedOp]:
    """Let n1 complete no more requests, and elect n2 soon after the next put.

    Args:
        harness: The test environment.
        old_leader_replies: What n1 sends in response to a put.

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
        if request.node != "n1":
            return None
        return old_leader_replies if request.name == "put" else NO_REPLY

    harness.handler = handler
    return puts


@client_case("C45", node_count=3)
def silent_leader_is_replaced(harness: Harness) -> None:
    """Check that a write moves to the new leader before it times out, and later calls follow."""
    _introduce_leader(harness)
    puts = _replace_leader_after_next_put(harness)
    expect_ok(harness, harness.call("put", key=b"k", value=b"1"), "a put request")
    waited_s = puts[-1].at_s - puts[0].at_s
    destinations = [put.node for put in puts]
    expect_unless_stalled(
        harness,
        destinations == ["n1", "n2"],
        f"n2 replaced n1 as the leader, but a write was sent to {', '.join(destinations)}",
    )
    expect_unless_stalled(
        harness,
        waited_s < _MIN_ATTEMPT_TIMEOUT_S,
        f"a new leader was elected after {_ELECTION_S}s, but the client waited {waited_s:.1f}s",
    )
    expect_ok(harness, harness.call("put", key=b"k", value=b"2"), "a put request")
    destinations = [put.node for put in puts if put.arguments["value"] == b"2"]
    expect_unless_stalled(
        harness,
        destinations == ["n2"],
        f"n2 replaced n1 as the leader, but the next write was sent to {', '.join(destinations)}",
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
    expect_unless_stalled(
        harness,
        names.count("put") == 1,
        "the client resent a slow write, although only the leader of an earlier term was reported",
    )
    expect(
        names.count("members") <= _MAX_PROBES,
        f"the client sent {names.count('members')} `members` requests in {_SLOW_REPLY_S}s "
        f"(limit {_MAX_PROBES})",
    )


@client_case("C45", node_count=3)
def notices_do_not_break_silence(harness: Harness) -> None:
    """Check that a write leaves a former leader that sends nothing but progress notices."""
    _introduce_leader(harness)
    # A node with several pending requests sends notices more often than the limit for silence.
    puts = _replace_leader_after_next_put(harness, _notices(_ENDLESS_NOTICES_S, interval_s=0.1))
    expect_ok(
        harness,
        harness.call("put", key=b"k", value=b"1"),
        "a put request for which the former leader only sends progress notices",
    )
    waited_s = puts[-1].at_s - puts[0].at_s
    expect_unless_stalled(
        harness,
        waited_s < _MIN_ATTEMPT_TIMEOUT_S,
        f"a new leader was elected after {_ELECTION_S}s, but the client waited {waited_s:.1f}s",
    )


@client_case("C46", node_count=2)
def notices_restart_the_timeout(harness: Harness) -> None:
    """Check that a slow write or read is sent once, and returns the result of the real reply."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"first"), "a put request")

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name not in ("put", "get"):
            return None
        return [*_notices(2.5), harness.process(request)._replace(delay_s=2.5)]

    def call_slowly(op: str, **fields: bytes) -> Fields:
        call_id = harness.call(op, key=b"slow", timeout_ms=30_000, **fields)
        result = expect_ok(harness, call_id, f"a slow {op} request")
        count = sum(request.arguments["key"] == b"slow" for request in harness.received(op))
        expect_unless_stalled(
            harness,
            count == 1,
            f"the client sent a {op} request {count} times, despite progress notices",
        )
        return result

    harness.handler = handler
    put = call_slowly("put", value=b"v")
    item = call_slowly("get")
    expect(
        put.get("mod_revision") == item.get("mod_revision") == harness.store.revision,
        f"expected both calls to return revision {harness.store.revision}, got {put} and {item}",
    )


@client_case("C46")
def attempt_times_out_without_its_own_notices(harness: Harness) -> None:
    """Check that a read is retried once its notices stop, or if they are for an earlier attempt."""

    def handler(request: ReceivedOp) -> list[FakeReply]:
        first, *retries = harness.received("get")
        if not retries:
            return [FakeReply(delay_s=_NOTICE_INTERVAL_S)]
        if len(retries) == 1:
            return [notice._replace(id=first.message.id) for notice in _notices(_ENDLESS_NOTICES_S)]
        return [harness.process(request)]

    harness.handler = on_every("get", handler)
    expect_ok(
        harness,
        harness.call("get", key=b"k", timeout_ms=8_000),
        "a get request whose third attempt receives a reply",
    )


@client_case("C46")
def notices_do_not_extend_the_deadline(harness: Harness) -> None:
    """Check that a write that only receives progress notices is uncertain at its deadline."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"first"), "a put request")
    harness.handler = on_every("put", lambda _request: _notices(_ENDLESS_NOTICES_S))
    expect_uncertain(
        harness,
        harness.call("put", key=b"k", value=b"v", timeout_ms=1_200),
        "a put request that only received progress notices",
    )


@client_case("C47", node_count=2)
def large_write_gets_time_to_arrive(harness: Harness) -> None:
    """Check that a large write is not repeated while a slow link could still be carrying it."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"first"), "a put request")
    before = len(harness.received("put"))
    harness.handler = on_every(
        "put", lambda request: [harness.process(request)._replace(delay_s=_LARGE_WRITE_REPLY_S)]
    )
    call_id = harness.call("put", key=b"k", value=bytes(_LARGE_VALUE_BYTES), timeout_ms=8_000)
    expect_ok(harness, call_id, "a large put request")
    count = len(harness.received("put")) - before
    expect_unless_stalled(
        harness,
        count == 1,
        f"the client sent a write of {_LARGE_VALUE_BYTES:,} bytes {count} times instead of "
        f"waiting {_LARGE_WRITE_REPLY_S}s for the reply",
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
