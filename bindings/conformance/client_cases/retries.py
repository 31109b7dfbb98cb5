"""Conformance cases for retries, backoff and deadlines.

Each case checks one numbered client rule of docs/protocol.md, such as C50. The client under test
talks to fake nodes, whose replies `harness.handler` can override.

When the client gives up on a call, it must report it as "rejected" if it was definitely not
applied, and as "uncertain" otherwise.
"""

import time
from itertools import pairwise

from bindings.conformance.case import (
    NO_REPLY,
    chain,
    client_case,
    expect,
    expect_ok,
    expect_rejected,
    expect_uncertain,
    on_every,
    on_first,
    reject,
)
from bindings.conformance.fake_node import FakeReply, ReceivedOp
from bindings.conformance.harness import DEADLINE_GRACE_S, Harness

_PERMANENT_ERRORS = ("denied", "too_large", "bad_request", "unsupported", "compacted")
_REJECTIONS_PER_CALL = 5
_CALLS = 10
# To detect jitter, the delay before the same retry is measured in several calls. Among the shortest
# few samples, the spread (maximum minus minimum) must reach both of the minimums below.
_COMPARED_DELAYS = 6
_MIN_RELATIVE_SPREAD = 0.12
_MIN_SPREAD_S = 0.006
_TIMER_SLACK_S = 0.003  # How early the client's timer may fire.


@client_case("C50")
def permanent_error_is_not_retried(harness: Harness) -> None:
    """Check that errors with `retry: never` reach the caller after one attempt."""
    for index, code in enumerate(_PERMANENT_ERRORS):
        value = b"%d" % index
        harness.handler = on_every("put", lambda _request, code=code: reject(code))  # type: ignore[misc]
        error = expect_rejected(
            harness,
            harness.call("put", key=b"k", value=value),
            f"a put request that received `{code}`",
        )
        expect(error.get("code") == code, f"expected error code {code}, got {error.get('code')}")
        count = sum(request.arguments["value"] == value for request in harness.received("put"))
        expect(
            count == 1,
            f"the client sent the request {count} times, but `{code}` errors must not be retried",
        )


def _measure_backoff(harness: Harness, calls: int) -> list[list[float]]:
    """Reject each call several times, and return the seconds between its attempts."""
    delays = []
    for call in range(calls):
        value = b"%d" % call
        harness.handler = on_first("put", _REJECTIONS_PER_CALL, lambda _request: reject("busy"))
        expect_ok(
            harness,
            harness.call("put", key=b"k", value=value),
            "a put request that was initially rejected with `busy`",
        )
        times = [
            request.at_s
            for request in harness.received("put")
            if request.arguments["value"] == value
        ]
        gaps = [b - a for a, b in pairwise(times)][:_REJECTIONS_PER_CALL]
        expect(
            len(gaps) == _REJECTIONS_PER_CALL,
            f"the client retried {len(gaps)} times, expected {_REJECTIONS_PER_CALL}",
        )
        delays.append(gaps)
    return delays


@client_case("C51")
def backoff_grows(harness: Harness) -> None:
    """Check that the delays between retries increase, and stay within bounds."""
    delays = _measure_backoff(harness, 3)
    for gaps in delays:
        soonest = min(gaps)
        expect(
            soonest > 0.010 - _TIMER_SLACK_S,
            f"the client retried after {soonest * 1e3:.1f}ms, expected a backoff of at least 10ms",
        )
        expect(
            max(gaps) < 2.0,
            f"the client waited {max(gaps):.1f}s before retrying, expected at most about 0.5s",
        )
    # A busy machine lengthens some delays, so use the shortest sample of each retry.
    shortest = [min(gaps) * 1e3 for gaps in zip(*delays, strict=True)]
    summary = ", ".join(f"{gap:.0f}" for gap in shortest)
    expect(shortest[-1] > 2 * shortest[0], f"retry delays do not grow exponentially: {summary} ms")


@client_case("C52")
def backoff_has_jitter(harness: Harness) -> None:
    """Check that the delay varies between calls for at least one of the last four retries.

    A busy machine can only lengthen delays, so the shortest samples are compared. A correct client
    fails by chance less than once in a million runs.
    """
    _, *later_retries = zip(*_measure_backoff(harness, _CALLS), strict=True)
    shortest_by_retry = [sorted(gaps)[:_COMPARED_DELAYS] for gaps in later_retries]
    lacks_jitter = [
        gaps[-1] - gaps[0] < max(_MIN_RELATIVE_SPREAD * gaps[0], _MIN_SPREAD_S)
        for gaps in shortest_by_retry
    ]
    summary = ", ".join(
        f"{gaps[0] * 1e3:.0f} to {gaps[-1] * 1e3:.0f} ms" for gaps in shortest_by_retry
    )
    expect(
        not all(lacks_jitter),
        f"retry delays have too little jitter across {_CALLS} calls; at each backoff step, the "
        f"{_COMPARED_DELAYS} shortest delays were almost equal ({summary})",
    )


@client_case("C53", node_count=2)
def transient_error_is_retried_promptly(harness: Harness) -> None:
    """Check that `not_leader` is retried within half a second."""
    harness.handler = on_first("put", 1, lambda _request: reject("not_leader"))
    expect_ok(
        harness,
        harness.call("put", key=b"k", value=b"v"),
        "a put request that received a `not_leader` error",
    )
    times = [request.at_s for request in harness.received("put")]
    expect(len(times) == 2, f"the client made {len(times)} attempts, expected 2")
    expect(
        times[1] - times[0] < 0.5,
        f"the client retried after {times[1] - times[0]:.2f}s, expected less than 0.5s",
    )


@client_case("C54", node_count=2)
def failover_from_stopping_node(harness: Harness) -> None:
    """Check that the client leaves a node that is shutting down."""
    stopping_nodes: list[str] = []

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name == "put" and not stopping_nodes:
            stopping_nodes.append(request.node)
        return (
            reject("stopping") if request.name == "put" and request.node in stopping_nodes else None
        )

    harness.handler = handler
    expect_ok(
        harness,
        harness.call("put", key=b"k", value=b"v", timeout_ms=3_000),
        "a put request sent to a node that is shutting down",
    )
    count = sum(request.node in stopping_nodes for request in harness.received("put"))
    expect(
        count <= 3,
        f"the client sent {count} attempts to a node that is shutting down, expected at most 3",
    )


@client_case("C55", node_count=2)
def read_is_retried_after_timeout(harness: Harness) -> None:
    """Check that a read is sent again if no reply arrives."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"v"), "a put request")
    harness.handler = on_first("get", 1, lambda _request: NO_REPLY)
    item = expect_ok(harness, harness.call("get", key=b"k", timeout_ms=6_000), "a get request")
    expect(
        item.get("value") == b"v".hex(),
        f"expected value {b'v'.hex()} (hex), got {item.get('value')}",
    )


@client_case("C56")
def deadline_is_respected(harness: Harness) -> None:
    """Check that a call fails at its deadline, and propagates the deadline to the node."""
    expect_ok(harness, harness.call("get", key=b"k"), "a get request")
    harness.handler = lambda _request: NO_REPLY
    start = time.monotonic()
    call_id = harness.call("put", key=b"k", value=b"v", timeout_ms=900)
    harness.wait_for_outcome(call_id)
    elapsed = time.monotonic() - start
    expect(elapsed > 0.7, f"a call with a 0.9s timeout gave up after only {elapsed:.2f}s")
    expect(
        elapsed < 0.9 + 2 * DEADLINE_GRACE_S,
        f"a call with a 0.9s timeout took {elapsed:.2f}s to return",
    )
    puts = [request for request in harness.received("put", "open_session") if request.at_s > start]
    longest = max((request.message.ttl_ms for request in puts), default=0)
    expect(puts, "the client never sent the put request")
    expect(
        longest <= 900, f"the client sent ttl_ms={longest}, which exceeds the call's 900ms timeout"
    )


@client_case("C57")
def every_attempt_rejected(harness: Harness) -> None:
    """Check that a write is reported as not applied if all its attempts were rejected."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"1"), "a put request")
    harness.handler = on_every("put", lambda _request: reject("busy"))
    call_id = harness.call("put", key=b"k", value=b"2", timeout_ms=900)
    expect_rejected(harness, call_id, "a put request that received `busy` on every attempt")


@client_case("C63")
def timeout_then_rejection(harness: Harness) -> None:
    """Check that rejected retries do not hide the unknown outcome of the first attempt."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"1"), "a put request")
    ignore_first = on_first("put", 1, lambda _request: NO_REPLY)
    reject_rest = on_every("put", lambda _request: reject("busy"))
    harness.handler = chain(ignore_first, reject_rest)
    call_id = harness.call("put", key=b"k", value=b"2", timeout_ms=3_500)
    expect_uncertain(harness, call_id, "a put request whose first attempt received no reply")
