"""Conformance cases for calls that are batched into one message.

Ids such as "C3" name the client rules in docs/protocol.md. A client that never batches also passes.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from bindings.conformance.case import (
    NO_REPLY,
    client_case,
    expect,
    expect_ok,
    expect_rejected,
    on_every,
    reject,
)
from bindings.conformance.fake_node import FakeReply, ReceivedOp, build_error
from bindings.conformance.harness import Harness
from dkv._limits import KIB, MAX_OPERATIONS_PER_MESSAGE, SEQUENCE_WINDOW
from dkv._protocol.ops import named_arguments

_CALL_PICKUP_S = 0.3  # The time allowed for the client to pick up the submitted calls.
_SHORT_TIMEOUT_MS = 1_800
_LONG_TIMEOUT_MS = 9_000
_BLOCKED_CALL_TIMEOUT_MS = 60_000
_OVERSIZED_BATCH_CALLS = MAX_OPERATIONS_PER_MESSAGE + 76  # The excess is arbitrary.
_OVERSIZED_BATCH_BYTES = 512 * KIB
_STALL_S = 2.0  # Calls that do not complete within this time are assumed to be blocked.


@contextmanager
def _batched(harness: Harness) -> Iterator[None]:
    """Start the node only after the calls of this block, so that they may share a message."""
    harness.stop_node("n1")
    yield
    harness.run_for(_CALL_PICKUP_S)
    harness.start_node("n1")


def _expect_all_ok(harness: Harness, call_ids: Iterable[int]) -> None:
    failed = [outcome for n in call_ids if "ok" not in (outcome := harness.wait_for_outcome(n))]
    expect(not failed, f"{len(failed)} calls failed; first failure: {failed[:1]}"[:300])


@client_case("C3", outstanding=_OVERSIZED_BATCH_CALLS)
def batch_respects_operation_limit(harness: Harness) -> None:
    """Submit more calls at once than fit into one message."""
    with _batched(harness):
        call_ids = [
            harness.call("get", key=b"%d" % n, timeout_ms=_LONG_TIMEOUT_MS)
            for n in range(_OVERSIZED_BATCH_CALLS)
        ]
    _expect_all_ok(harness, call_ids)


@client_case("C3", outstanding=2)
def batch_respects_size_limit(harness: Harness) -> None:
    """Submit more bytes at once than fit into one message."""
    count = min(64, harness.outstanding)
    value = bytes(_OVERSIZED_BATCH_BYTES // count)
    with _batched(harness):
        call_ids = [
            harness.call("put", key=b"%d" % n, value=value, timeout_ms=_LONG_TIMEOUT_MS)
            for n in range(count)
        ]
    _expect_all_ok(harness, call_ids)


@client_case("C6", outstanding=2)
def writes_respect_sequence_window(harness: Harness) -> None:
    """Withhold one put's reply, so that later puts must block once the session's window is full."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"before"), "a put request")
    harness.handler = lambda request: (
        NO_REPLY if request.name == "put" and request.arguments["key"] == b"slow" else None
    )
    call_ids = [harness.call("put", key=b"slow", value=b"v", timeout_ms=_BLOCKED_CALL_TIMEOUT_MS)]
    harness.wait_for(lambda: len(harness.received("put")) > 1, 3.0)
    remaining = SEQUENCE_WINDOW + 76  # More writes than a client session may have in flight.
    # Submit more puts whenever the slow put is the only submitted call without an outcome.
    while remaining and harness.wait_for(
        lambda: len(harness.ops) - len(harness.outcomes) == 1, _STALL_S
    ):
        count = min(remaining, harness.outstanding - 1)
        call_ids += [
            harness.call("put", key=b"k", value=b"v", timeout_ms=_BLOCKED_CALL_TIMEOUT_MS)
            for _ in range(count)
        ]
        remaining -= count
    harness.run_for(_CALL_PICKUP_S)
    harness.handler = lambda _request: None
    _expect_all_ok(harness, call_ids)


@client_case("C24", outstanding=2)
def one_batched_call_is_denied(harness: Harness) -> None:
    """Check that a permission error affects neither the rest of the batch nor later calls."""
    keys = (b"mine/1", b"theirs", b"mine/2")

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name != "get":
            return None
        reply = harness.process(request)
        # The reply covers `group_size` adjacent `get` operations of the message.
        indexes = range(request.op_index, request.op_index + request.group_size)
        errors = tuple(
            build_error("denied", op_index=index)
            for index in indexes
            if named_arguments(request.message.ops[index])["key"] == b"theirs"
        )
        return [reply._replace(errors=errors or None)]

    harness.handler = handler
    with _batched(harness):
        before, forbidden, after = [
            harness.call("get", key=k, timeout_ms=_LONG_TIMEOUT_MS) for k in keys
        ]
    error = expect_rejected(harness, forbidden, "a get request that was denied")
    expect(error.get("code") == "denied", f"expected error code denied, got {error.get('code')}")
    for call_id in (before, after):
        expect_ok(harness, call_id, "a get request batched with a denied request")
    expect_ok(
        harness, harness.call("get", key=keys[0]), "a get request sent after a denied request"
    )
    count = sum(request.arguments["key"] == b"theirs" for request in harness.received("get"))
    expect(count == 1, f"the client sent a denied request {count} times, expected no retries")


@client_case("C56", outstanding=2)
def batch_uses_longest_deadline(harness: Harness) -> None:
    """Check that a call's deadline is not shortened by another call in its batch."""
    with _batched(harness):
        harness.call("put", key=b"short", value=b"v", timeout_ms=_SHORT_TIMEOUT_MS)
        long = harness.call("put", key=b"long", value=b"v", timeout_ms=_LONG_TIMEOUT_MS)
    expect_ok(harness, long, "a put request")
    (request, *_) = [
        request for request in harness.received("put") if request.arguments["key"] == b"long"
    ]
    ttl_ms = request.message.ttl_ms  # The timeout that the client has set for the whole message.
    message = (
        f"a call with a {_LONG_TIMEOUT_MS}ms timeout was sent with ttl_ms={ttl_ms}; "
        "a batch must use the longest timeout of its calls"
    )
    expect(ttl_ms > _SHORT_TIMEOUT_MS, message)


@client_case("C74", outstanding=2)
def one_batched_call_times_out(harness: Harness) -> None:
    """Check that a call reported as rejected is left out when its batch is retried."""
    harness.handler = on_every("put", lambda _request: reject("busy"))
    with _batched(harness):
        short = harness.call("put", key=b"short", value=b"v", timeout_ms=_SHORT_TIMEOUT_MS)
        long = harness.call("put", key=b"long", value=b"v", timeout_ms=_LONG_TIMEOUT_MS)
    error = harness.wait_for_outcome(short).get("error", {})
    harness.handler = lambda _request: None
    expect_ok(harness, long, "a put request whose batch was initially rejected with `busy`")
    is_executed = any(named_arguments(op)["key"] == b"short" for op in harness.store.executed)
    message = (
        "the client reported a put as rejected, but later resent it with the rest of its batch"
    )
    expect(not (is_executed and error.get("class") == "rejected"), message)
