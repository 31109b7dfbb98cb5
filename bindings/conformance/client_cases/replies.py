"""Conformance cases for decoding replies and matching them to requests.

The cases check the client rules C10 to C23 of docs/protocol.md. The harness runs the client under
test against fake nodes, whose replies a case can override by setting `harness.handler`.

A case then checks the outcome that the client reports: ok, rejected (definitely not applied), or
uncertain (possibly applied).

The last cases make concurrent calls, up to the number that the client supports
(`harness.outstanding`). They declare with `outstanding=2` that this number must be at least two.
"""

import itertools
from collections.abc import Callable, Iterable
from typing import Any

import msgpack

from bindings.conformance.case import (
    NO_REPLY,
    client_case,
    expect,
    expect_ok,
    expect_rejected,
    expect_uncertain,
    expect_unless_stalled,
    on_every,
    on_first,
    reject,
)
from bindings.conformance.driver import ConformanceError
from bindings.conformance.fake_node import FakeReply, Handler, ReceivedOp
from bindings.conformance.harness import Harness
from dkv._protocol.frames import PROTOCOL_VERSION

_LARGE_INT = 2**53 + 1  # The smallest positive integer that a double cannot represent.
_CONCURRENT_CALLS = 48
_LARGE_VALUE_TIMEOUT_MS = 10_000
# A client that overlooks an error reply still retries eventually, as if the reply had been lost.
# This timeout expires before then, so that such a client fails the case.
_SHORT_TIMEOUT_MS = 1_100
# Each message is a tuple with one value per frame.
_MALFORMED_MESSAGES: tuple[tuple[Any, ...], ...] = (
    ((),),
    (PROTOCOL_VERSION,),
    ({},),
    ((PROTOCOL_VERSION, 7, "x", None, (), {}, (1,), (1, 2, 3, 4)),),
    ((PROTOCOL_VERSION,), (PROTOCOL_VERSION,)),
)


def _transform_replies(harness: Harness, transform: Callable[[FakeReply], FakeReply]) -> Handler:
    """Let the nodes work normally, but change each reply."""
    return lambda request: [transform(harness.process(request))]


@client_case("C10")
def bytes_and_integers_round_trip(harness: Harness) -> None:
    """Check that binary data and 64-bit revisions pass through the client unchanged."""
    harness.store.revision = _LARGE_INT - 1
    all_bytes = bytes(range(256))
    put = expect_ok(harness, harness.call("put", key=b"\x00\xff", value=all_bytes), "a put request")
    expect(put.get("mod_revision") == _LARGE_INT, f"expected mod_revision {_LARGE_INT}, got {put}")
    expect_ok(
        harness, harness.call("put", key=b"empty", value=b""), "a put request with an empty value"
    )
    for key, value in ((b"\x00\xff", all_bytes), (b"empty", b"")):
        item = expect_ok(harness, harness.call("get", key=key), "a get request")
        expect(
            item.get("found") is True,
            f"the client did not find a key that it had just written: {item}",
        )
        expect(item.get("value") == value.hex(), _describe_mismatch(value, item.get("value")))
    revision = _LARGE_INT
    swap = harness.call("put", key=b"\x00\xff", value=b"new", expected=revision)
    expect_ok(harness, swap, "a conditional put with a matching revision")
    conflict = expect_rejected(
        harness, harness.call("put", key=b"\x00\xff", value=b"x", expected=revision)
    )
    expect(
        conflict.get("code") == "condition_failed",
        f"expected error code condition_failed, got {conflict.get('code')}",
    )
    expect(
        conflict.get("mod_revision") == revision + 2,
        f"expected mod_revision {revision + 2}, got {conflict}",
    )
    deleted = expect_ok(harness, harness.call("delete", key=b"\x00\xff"), "a delete request")
    expect(deleted.get("deleted") == 1, f"expected 1 deleted key, got {deleted}")
    absent = expect_ok(harness, harness.call("get", key=b"\x00\xff"), "a get request")
    expect(absent.get("found") is False, f"the client still finds a deleted key: {absent}")
    status = expect_ok(harness, harness.call("status"), "a status request")
    expect(status.get("node") == "n1", f"expected the status of node n1, got {status}")


def _describe_mismatch(value: bytes, actual_hex: Any) -> str:
    """Describe where a returned value first differs from the original."""
    try:
        actual = bytes.fromhex(actual_hex)
    except TypeError, ValueError:
        return f"the driver returned a value that is not valid hex: {str(actual_hex)[:80]}"
    pairs = zip(value, actual, strict=False)
    offset = next((n for n, (a, b) in enumerate(pairs) if a != b), min(len(value), len(actual)))
    parts = (
        f"expected {value[offset : offset + 8].hex()}…, got {actual[offset : offset + 8].hex()}…"
    )
    return (
        f"the value read ({len(actual)} bytes) differs from the value written "
        f"({len(value)} bytes) at offset {offset}: {parts}"
    )


@client_case("C11")
def paginated_list(harness: Harness) -> None:
    """Check that the client follows page tokens, and treats ranges as half-open."""
    names = [b"p/%d\xff" % index for index in range(5)]
    for name in (*names, b"q"):
        expect_ok(harness, harness.call("put", key=name, value=name), "a put request")
    listing = expect_ok(harness, harness.call("list", prefix=b"p/", limit=2), "a list request")
    items = [item[:2] for item in listing.get("items", [])]
    expected = [[n.hex(), n.hex()] for n in names]
    expect(items == expected, f"the paginated list returned {items}, expected {expected}")
    pages = harness.received("list")
    expect(len(pages) == 3, f"the client requested {len(pages)} pages, expected 3")
    ranged = expect_ok(
        harness, harness.call("list", start=names[1], end=names[3], limit=10), "a list request"
    )
    items = [item[0] for item in ranged.get("items", [])]
    expect(
        items == [n.hex() for n in names[1:3]],
        "a range must include its start key and exclude its end "
        f"key, but the list returned {items}",
    )


@client_case("C12")
def large_reply(harness: Harness) -> None:
    """Check that the client accepts a reply of 2 MiB."""
    value = bytes(1_048_576)
    expect_ok(
        harness,
        harness.call("put", key=b"large/1", value=value, timeout_ms=_LARGE_VALUE_TIMEOUT_MS),
        "a large put request",
    )
    expect_ok(
        harness,
        harness.call("put", key=b"large/2", value=value, timeout_ms=_LARGE_VALUE_TIMEOUT_MS),
        "a large put request",
    )
    listing = expect_ok(
        harness,
        harness.call("list", prefix=b"large/", timeout_ms=_LARGE_VALUE_TIMEOUT_MS),
        "a list request with a 2 MiB response",
    )
    lengths = [len(item[1]) // 2 for item in listing.get("items", [])]
    expect(
        lengths == [len(value)] * 2,
        f"expected two values of {len(value)} bytes each, got lengths {lengths}",
    )


@client_case("C13")
def unknown_fields_are_ignored(harness: Harness) -> None:
    """Add fields to replies, results and errors, as a newer server version might."""
    unknown_fields = ([1, {"deep": b"\x00"}], None)

    def extend_result(result: Any) -> Any:
        if isinstance(result, tuple):
            return (*result, *unknown_fields)
        return {**result, "novel": unknown_fields} if isinstance(result, dict) else result

    def extend_reply(reply: FakeReply) -> FakeReply:
        errors = reply.errors and tuple(
            {**error, "novel": unknown_fields} for error in reply.errors
        )
        results = tuple(map(extend_result, reply.results))
        return reply._replace(
            results=results, errors=errors, extra=(reply.extra or (None,)) + unknown_fields
        )

    harness.handler = _transform_replies(harness, extend_reply)
    expect_ok(harness, harness.call("put", key=b"k", value=b"v"), "a put request")
    item = expect_ok(harness, harness.call("get", key=b"k"), "a get request")
    expect(
        item.get("value") == b"v".hex(),
        f"expected value {b'v'.hex()} (hex), got {item.get('value')}",
    )
    error = expect_rejected(
        harness, harness.call("put", key=b"k", value=b"w", expected=0), "a put request"
    )
    expect(
        error.get("code") == "condition_failed",
        f"expected error code condition_failed, got {error.get('code')}",
    )
    expect_ok(harness, harness.call("status"), "a status request")


@client_case("C14")
def unknown_error_codes(harness: Harness) -> None:
    """Check that an unknown error is handled according to its `applied` and `retry` fields."""

    def error_reply(code: str, applied: str, retry: str) -> list[FakeReply]:
        return reject(code, applied, retry=retry)

    harness.handler = on_first("put", 1, lambda _request: error_reply("novel_busy", "no", "later"))
    expect_ok(
        harness,
        harness.call("put", key=b"k", value=b"1"),
        "a put request that received `retry: later`",
    )
    harness.handler = on_first(
        "put", 1, lambda _request: error_reply("novel_denied", "no", "never")
    )
    error = expect_rejected(
        harness,
        harness.call("put", key=b"k", value=b"2"),
        "a put request that received `retry: never`",
    )
    expect(
        error.get("code") == "novel_denied",
        f"expected error code novel_denied, got {error.get('code')}",
    )
    harness.handler = on_first(
        "put", 1, lambda _request: error_reply("novel_doubt", "unknown", "never")
    )
    expect_uncertain(
        harness,
        harness.call("put", key=b"k", value=b"3"),
        "a put request that received `applied: unknown`",
    )


# A well-formed result of a `get` operation, with a value that the client must never return.
_WRONG_RESULTS = ((b"wrong", 9, 9, 1, "app", 0),)


@client_case("C15")
def malformed_replies_are_ignored(harness: Harness) -> None:
    """Send garbage, wrong protocol versions and a wrong message id before the real reply."""

    def handler(request: ReceivedOp) -> list[FakeReply]:
        wrong_reply = (request.message.id, request.op_index, None, 9, _WRONG_RESULTS)
        bad_envelopes = (
            (PROTOCOL_VERSION + 1, wrong_reply),
            ("DKV", wrong_reply),
            (PROTOCOL_VERSION, wrong_reply[:4]),
        )
        for values in (*_MALFORMED_MESSAGES, *((envelope,) for envelope in bad_envelopes)):
            harness.send_garbage(request, tuple(msgpack.packb(value) for value in values))
        harness.send_garbage(request, (b"\xc1\xff",))
        harness.send_garbage(request, (b"",))
        return [
            FakeReply(_WRONG_RESULTS, id=request.message.id + 1_000_000),
            harness.process(request)._replace(delay_s=0.05),
        ]

    harness.handler = on_every("get", handler)
    expect_ok(harness, harness.call("put", key=b"k", value=b"right"), "a put request")
    for _ in range(2):
        item = expect_ok(
            harness,
            harness.call("get", key=b"k"),
            "a get request whose reply follows malformed frames",
        )
        expect(item.get("value") == b"right".hex(), f"the client accepted an invalid reply: {item}")


@client_case("C17")
def duplicate_replies(harness: Harness) -> None:
    """Send each reply three times, and check that no copy is matched to a later call."""

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name not in ("get", "put"):
            return None
        reply = harness.process(request)
        return [reply, reply, reply._replace(delay_s=0.03)]

    harness.handler = handler
    for index in range(4):
        name = b"k%d" % index
        expect_ok(harness, harness.call("put", key=name, value=name), "a put request")
        item = expect_ok(harness, harness.call("get", key=name), "a get request")
        expect(
            item.get("value") == name.hex(),
            f"the client matched a duplicate reply to the wrong request: {item}",
        )


@client_case("C17")
def late_reply(harness: Harness) -> None:
    """Let one `get` call time out, and send its replies while a second `get` call waits."""
    for name in (b"first", b"second"):
        expect_ok(harness, harness.call("put", key=name, value=name), "a put request")
    delayed: list[ReceivedOp] = []

    def withhold_reply(request: ReceivedOp) -> list[FakeReply]:
        delayed.append(request)
        return NO_REPLY

    harness.handler = on_every("get", withhold_reply)
    expect_rejected(
        harness,
        harness.call("get", key=b"first", timeout_ms=600),
        "a get request that received no reply",
    )

    def handler(request: ReceivedOp) -> list[FakeReply]:
        old = [earlier for earlier in delayed if earlier.client == request.client]
        replies = [harness.process(earlier)._replace(id=earlier.message.id) for earlier in old]
        return [*replies, harness.process(request)._replace(delay_s=0.1)]

    harness.handler = on_every("get", handler)
    item = expect_ok(harness, harness.call("get", key=b"second"), "a get request")
    expect(
        item.get("value") == b"second".hex(),
        f"the client matched a late reply to the wrong request: {item}",
    )


@client_case("C21", node_count=2)
def slow_reply(harness: Harness) -> None:
    """Check that the client waits 0.9 s for a reply without retrying."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"v"), "a put request")
    before = len(harness.received("get"))
    harness.handler = on_every(
        "get", lambda request: [harness.process(request)._replace(delay_s=0.9)]
    )
    item = expect_ok(harness, harness.call("get", key=b"k"), "a get request whose reply takes 0.9s")
    expect(
        item.get("value") == b"v".hex(),
        f"expected value {b'v'.hex()} (hex), got {item.get('value')}",
    )
    count = len(harness.received("get")) - before
    expect_unless_stalled(
        harness,
        count == 1,
        f"the client sent the request {count} times instead of waiting 0.9s for the reply",
    )


# -- Concurrent calls ----------------------------------------------------------------------------
def _put_many(harness: Harness, timeout_ms: int | None = None, **extra: int) -> list[int]:
    count = min(_CONCURRENT_CALLS, harness.outstanding)
    return [
        harness.call("put", key=b"m/%d" % n, value=b"%d" % n, timeout_ms=timeout_ms, **extra)
        for n in range(count)
    ]


def _expect_puts_applied(harness: Harness, call_ids: Iterable[int]) -> None:
    """Check that each put was applied exactly once, and returned its own revision."""
    call_ids = list(call_ids)
    for index, call_id in enumerate(call_ids):
        revision = expect_ok(harness, call_id, "a concurrent put request").get("mod_revision")
        stored = harness.store.keys.get(b"m/%d" % index)
        if stored is None or stored.value != b"%d" % index:
            raise ConformanceError(
                f"the client reported success for key m/{index}, but the key was not written"
            )
        expected = stored.mod_revision
        expect(
            revision == expected,
            f"key m/{index} is at revision {expected}, but the client returned {revision}",
        )
    count = len(harness.store.executed)
    expect(count == len(call_ids), f"the cluster executed {count} puts, expected {len(call_ids)}")


def _get_many(harness: Harness, delay_s: Callable[[ReceivedOp], float]) -> None:
    """Write many keys and read them concurrently, delaying each `get` reply by `delay_s`."""
    _expect_puts_applied(harness, _put_many(harness))
    for node in harness.nodes.values():
        node.splits_reads = True  # Send a separate reply for each `get` operation in a batch.
    harness.handler = on_every(
        "get", lambda request: [harness.process(request)._replace(delay_s=delay_s(request))]
    )
    call_ids = [
        harness.call("get", key=b"m/%d" % n)
        for n in range(min(_CONCURRENT_CALLS, harness.outstanding))
    ]
    for index, call_id in enumerate(call_ids):
        item = expect_ok(harness, call_id, "a concurrent get request")
        expected = (b"%d" % index).hex()
        expect(
            item.get("value") == expected,
            f"key m/{index} has value {expected} (hex), but the client returned {item}",
        )


@client_case("C18", outstanding=2)
def partial_replies_out_of_order(harness: Harness) -> None:
    """Reply to the `get` operations in reverse order."""
    count = itertools.count()
    _get_many(harness, lambda _request: 0.1 - 0.002 * (next(count) % _CONCURRENT_CALLS))


@client_case("C22", outstanding=2)
def many_replies_in_one_frame(harness: Harness) -> None:
    """Collect the replies of each 100 ms interval into one frame, in reverse order."""
    count = itertools.count()
    _get_many(harness, lambda request: 0.15 - request.at_s % 0.1 - 1e-6 * next(count))


@client_case("C20", outstanding=2)
def entire_message_rejected(harness: Harness) -> None:
    """Reject a batch with one retryable error. A client that never batches passes trivially."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"before"), "a put request")
    harness.store.executed.clear()
    # The node rejects the next message of two or more operations with `certificate_required`.
    harness.nodes["n1"].forget_certificate_min_ops = 2
    _expect_puts_applied(harness, _put_many(harness, _SHORT_TIMEOUT_MS))


@client_case("C23", outstanding=2)
def single_operation_rejected(harness: Harness) -> None:
    """Check that failed conditions do not affect the other `put` operations in the same message."""
    expect_ok(harness, harness.call("put", key=b"m/1", value=b"before"), "a put request")
    expect_ok(harness, harness.call("put", key=b"m/7", value=b"before"), "a put request")
    call_ids = _put_many(harness, expected=0)
    for index, call_id in enumerate(call_ids):
        if index not in (1, 7):
            expect_ok(harness, call_id, f"the put of key m/{index} (batched with a rejected put)")
            continue
        error = expect_rejected(harness, call_id, f"the put of key m/{index}")
        revision = harness.store.keys[b"m/%d" % index].mod_revision
        expect(
            error.get("mod_revision") == revision,
            f"expected mod_revision {revision}, got {error.get('mod_revision')}",
        )
