"""Conformance cases for watches: every event once and in order, or an error.

Ids such as "C110" name the client rules in docs/protocol.md.

A "watch" call makes the client collect `count` events that follow the revision `after`. The client
fetches them by long polling, and each reply has a cursor from which the next poll resumes. The
store holds more than `count` events, so a client that skips some returns a wrong result instead of
hanging.
"""

import msgpack

from bindings.conformance.case import NO_REPLY, client_case, expect, expect_ok, expect_rejected
from bindings.conformance.fake_node import FakeReply, ReceivedOp
from bindings.conformance.harness import Harness

_PREFIX = b"w/"


def _put(harness: Harness, *names: bytes) -> None:
    """Put keys with the prefix, in one revision."""
    puts = [("put", _PREFIX + name, name) for name in names]
    harness.store.execute("txn", msgpack.packb(((), puts, ())))


def _expect_events(harness: Harness, call_id: int, after: int, count: int) -> None:
    actual = expect_ok(harness, call_id, "a watch").get("events")
    events = [
        [key.hex(), None if version.value is None else version.value.hex(), version.mod_revision]
        for key, version, _sub_revision in harness.store.history
        if key.startswith(_PREFIX) and version.mod_revision > after
    ]
    expect(actual == events[:count], f"expected watch events {events[:count]}, got {actual}")


@client_case("C110", node_count=2, needs="watch")
def failover_within_a_revision(harness: Harness) -> None:
    """Stop the node after it has delivered only some of a transaction's events."""

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name == "watch" and len(harness.received("watch")) == 2:
            harness.stop_node(request.node)
            return NO_REPLY
        return None

    harness.handler = handler
    harness.store.max_page_size = 2
    _put(harness, b"before")
    _put(harness, b"a")
    _put(harness, b"b", b"c", b"d")
    harness.store.execute("put", b"w0", b"outside")
    harness.store.execute("delete", _PREFIX + b"a")
    for name in (b"e", b"f", b"g", b"h"):
        _put(harness, name)
    _expect_events(harness, harness.call("watch", prefix=_PREFIX, after=2, count=6), 2, 6)


@client_case("C110", node_count=2, needs="watch")
def event_during_failover(harness: Harness) -> None:
    """Check that a watch does not miss a write that happens while it switches nodes.

    The watch has had no event yet, so it must resume from the cursor of its first, empty reply.
    """
    stopped_nodes: list[str] = []

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name != "watch":
            return None
        if not stopped_nodes and (request.arguments["cursor"] or request.arguments["revision"]):
            stopped_nodes.append(request.node)
            harness.stop_node(request.node)
            _put(harness, b"meanwhile")
            return NO_REPLY
        if stopped_nodes:
            _put(harness, b"later")
        return None

    harness.handler = handler
    _put(harness, b"before")
    _expect_events(harness, harness.call("watch", prefix=_PREFIX, count=2), 2, 2)


@client_case("C111", needs="watch")
def compaction_is_reported(harness: Harness) -> None:
    """Check that a watch fails if its next event has been compacted."""

    def handler(request: ReceivedOp) -> None:
        if len(harness.received("watch")) > 1:
            harness.store.compacted = 5

    harness.handler = handler
    harness.store.max_page_size = 1
    for name in (b"before", b"a", b"lost", b"b", b"c"):
        _put(harness, name)
    call_id = harness.call("watch", prefix=_PREFIX, after=2, count=2)
    error = expect_rejected(harness, call_id, "a watch on a compacted revision")
    expect(
        error.get("code") == "compacted", f"expected error code compacted, got {error.get('code')}"
    )
