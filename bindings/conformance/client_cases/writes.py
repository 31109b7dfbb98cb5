"""Conformance cases for exactly-once writes and unknown outcomes.

Each case names the rule of docs/protocol.md that it checks, from C60 to C73.

A node caches each write's result, and returns it again for a retry. If it has already discarded the
result, it responds with the error `stale_sequence`. Every error has an `applied` field, which
states whether that attempt took effect.

A typical case sets `harness.handler` to override how the fake nodes reply, for example to the first
n `put` requests with `on_first("put", n, ...)`. It then starts a call in the client under test with
`harness.call`. Finally, it checks whether the client reports success, a rejection, or that the
write may have been applied (`expect_uncertain`).
"""

from bindings.conformance.case import (
    NO_REPLY,
    chain,
    client_case,
    drop_reply,
    expect,
    expect_ok,
    expect_rejected,
    expect_uncertain,
    on_every,
    on_first,
    reject,
)
from bindings.conformance.driver import ConformanceError
from bindings.conformance.fake_node import FakeReply, ReceivedOp
from bindings.conformance.harness import Harness

_LONG_TIMEOUT_MS = 6_000
_SESSION_TTL_MS = 1_200


def _put_with_lost_reply(harness: Harness, value: bytes, **extra: int) -> int:
    """Begin a put whose first attempt is executed, but gets no reply."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"before"), "a put request")
    harness.handler = on_first("put", 1, lambda request: drop_reply(harness, request))
    return harness.call("put", key=b"k", value=value, timeout_ms=_LONG_TIMEOUT_MS, **extra)


def _attempts(harness: Harness, value: bytes) -> list[ReceivedOp]:
    return [request for request in harness.received("put") if request.arguments["value"] == value]


# -- in a session --------------------------------------------------------------------------------
@client_case("C60", node_count=2)
def write_reply_is_lost(harness: Harness) -> None:
    """Check that a retry reuses the session and sequence number."""
    expect_ok(
        harness, _put_with_lost_reply(harness, b"once"), "a put request whose first reply was lost"
    )
    attempts = _attempts(harness, b"once")
    expect(len(attempts) >= 2, "the client did not retry the write after its reply was lost")
    dedup_keys = {(request.message.session, request.sequence) for request in attempts}
    expect(len(dedup_keys) == 1, "the client retried with a different session or sequence number")
    expect(attempts[0].message.session, "the client sent the write without a session")
    times = harness.store.executed.count(attempts[0].op)
    expect(times == 1, f"the write was executed {times} times, expected once")


@client_case("C64", node_count=2)
def unknown_outcome_is_retried(harness: Harness) -> None:
    """Check that `applied: unknown` is retried with the same sequence number."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"before"), "a put request")
    harness.handler = on_first("put", 1, lambda _request: reject("timeout", "unknown"))
    expect_ok(
        harness,
        harness.call("put", key=b"k", value=b"once"),
        "a put request whose first attempt failed with `applied: unknown`",
    )
    attempts = _attempts(harness, b"once")
    expect(
        len({request.sequence for request in attempts}) == 1,
        "the client retried with a different sequence number",
    )


@client_case("C64")
def unknown_outcome_then_rejection(harness: Harness) -> None:
    """Check that rejected retries do not hide an earlier unknown outcome."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"before"), "a put request")
    unknown_first = on_first("put", 1, lambda _request: reject("timeout", "unknown"))
    harness.handler = chain(unknown_first, on_every("put", lambda _request: reject("busy")))
    call_id = harness.call("put", key=b"k", value=b"2", timeout_ms=900)
    expect_uncertain(
        harness, call_id, "a put request that received `applied: unknown` and then `busy`"
    )


@client_case("C65", node_count=2)
def failed_condition_on_retry_is_definite(harness: Harness) -> None:
    """Check that a cached `condition_failed` resolves the outcome of an earlier attempt."""
    call_id = _put_with_lost_reply(harness, b"never", expected=99)
    error = expect_rejected(
        harness, call_id, "a put request whose retry received `condition_failed`"
    )
    expect(
        error.get("code") == "condition_failed",
        f"expected error code condition_failed, got {error.get('code')}",
    )
    expect(
        error.get("mod_revision") == 2, f"expected mod_revision 2, got {error.get('mod_revision')}"
    )


@client_case("C66", node_count=2)
def session_lost_on_retry(harness: Harness) -> None:
    """Check that `session_lost` on a retry leaves the outcome unknown."""
    _expect_uncertain_after_rejected_retry(harness, "session_lost")


@client_case("C66", node_count=2)
def stale_sequence_on_retry(harness: Harness) -> None:
    """Check that `stale_sequence` on a retry leaves the outcome unknown."""
    _expect_uncertain_after_rejected_retry(harness, "stale_sequence")


@client_case("C64", node_count=2)
def stricter_node_rejects_retry(harness: Harness) -> None:
    """Check that `too_large` on a retry leaves the outcome unknown, because limits may differ."""
    _expect_uncertain_after_rejected_retry(harness, "too_large")


def _expect_uncertain_after_rejected_retry(harness: Harness, code: str) -> None:
    """Ignore the first attempt, and reject the retry with `code`.

    The rejection says `applied: no`, but only about the retry. The client still cannot know whether
    the first attempt took effect.
    """
    expect_ok(harness, harness.call("put", key=b"k", value=b"before"), "a put request")
    ignore_first = on_first("put", 1, lambda _request: NO_REPLY)
    reject_rest = on_first("put", 9, lambda _request: reject(code))
    harness.handler = chain(ignore_first, reject_rest)
    call_id = harness.call("put", key=b"k", value=b"2", timeout_ms=_LONG_TIMEOUT_MS)
    expect_uncertain(harness, call_id, f"a put request whose retry received `{code}`")


@client_case("C67", node_count=2)
def write_is_not_retried_in_new_session(harness: Harness) -> None:
    """Check that a write stays in its session, because a new session would apply it twice."""
    call_id = _put_with_lost_reply(harness, b"once")
    harness.wait_for(lambda: bool(_attempts(harness, b"once")), 3.0)
    harness.store.sessions.clear()
    harness.wait_for_outcome(call_id)
    sessions = {request.message.session for request in _attempts(harness, b"once")}
    expect(
        len(sessions) == 1,
        f"a write must stay in one session, but the client sent it in sessions {sorted(sessions)}",
    )
    op = _attempts(harness, b"once")[0].op
    expect(harness.store.executed.count(op) == 1, "the write was not executed exactly once")


@client_case("C68")
def lost_session_is_replaced(harness: Harness) -> None:
    """Check that the client opens a new session after `session_lost`."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"1"), "a put request")
    harness.store.sessions.clear()
    # This put may either fail or succeed in a new session.
    harness.wait_for_outcome(harness.call("put", key=b"k", value=b"2"))
    expect_ok(
        harness,
        harness.call("put", key=b"k", value=b"3"),
        "a put request sent after a `session_lost` error",
    )
    session = _attempts(harness, b"3")[-1].message.session
    expect(
        session in harness.store.sessions,
        f"the client used session {session}, which is no longer open",
    )


@client_case("C73")
def error_for_applied_write(harness: Harness) -> None:
    """Check that an error with `applied: yes` is not reported as a rejection."""
    harness.handler = on_first("put", 1, lambda _request: reject("novel_answer", "yes"))
    call_id = harness.call("put", key=b"k", value=b"2")
    if "ok" not in harness.wait_for_outcome(call_id):
        error = expect_uncertain(
            harness, call_id, "a put request that received an error with `applied: yes`"
        )
        expect(
            error.get("applied") == "yes",
            f"expected the error's `applied` field to be yes, got {error.get('applied')}",
        )


# `outstanding` is the number of concurrent calls that the client must support.
@client_case("C70", outstanding=2)
def lowest_sequence_waits_for_replies(harness: Harness) -> None:
    """Delay the first of three puts, and check that `lowest_sequence` does not advance past it."""
    expect_ok(harness, harness.call("put", key=b"k", value=b"before"), "a put request")

    def handler(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name != "put" or request.arguments["value"] != b"slow":
            return None
        return [harness.process(request)._replace(delay_s=0.6)]

    harness.handler = handler
    slow = harness.call("put", key=b"a", value=b"slow")
    harness.wait_for(lambda: bool(_attempts(harness, b"slow")), 3.0)
    for value in (b"x", b"y"):
        expect_ok(
            harness,
            harness.call("put", key=b"b", value=value),
            "a put request sent while a slow put is in flight",
        )
    pending_sequence = _attempts(harness, b"slow")[0].sequence
    later_puts = _attempts(harness, b"x") + _attempts(harness, b"y")
    premature = [
        request for request in later_puts if request.message.lowest_sequence > pending_sequence
    ]
    expect(
        not premature,
        "the client advanced the `lowest_sequence` field past sequence number "
        f"{pending_sequence}, although that write is still in flight",
    )
    expect_ok(harness, slow, "a slow put request")


@client_case("C71")
def lowest_sequence_advances(harness: Harness) -> None:
    """Check that `lowest_sequence` advances, so that nodes can discard cached results."""
    for index in range(5):
        expect_ok(harness, harness.call("put", key=b"k", value=b"%d" % index), "a put request")
    last = harness.received("put")[-1].message
    message = (
        f"the client sent lowest_sequence={last.lowest_sequence}, expected {last.first_sequence} "
        "because all earlier writes have completed"
    )
    expect(last.lowest_sequence == last.first_sequence, message)


@client_case("C72")
def idle_session_expires(harness: Harness) -> None:
    """Check that an idle session is either kept alive or replaced before its next use."""
    harness.store.session_ttl_ms = _SESSION_TTL_MS
    expect_ok(harness, harness.call("put", key=b"k", value=b"1"), "a put request")
    harness.run_for(_SESSION_TTL_MS * 1.3 / 1_000)
    expect_ok(
        harness,
        harness.call("put", key=b"k", value=b"2"),
        "a put request sent after the session's TTL has passed",
    )
    old, new = (_attempts(harness, value)[0].message.session for value in (b"1", b"2"))
    message = "the client sent a write in an expired session"
    expect(new != old or harness.received("keep_alive"), message)


# -- without a session ---------------------------------------------------------------------------
def _put_without_session(harness: Harness, value: bytes) -> int:
    return harness.call("put", key=b"k", value=value, session=False, timeout_ms=3_000)


@client_case("C61", node_count=2, sessionless=True)
def lost_reply_without_session(harness: Harness) -> None:
    """Check that a write that cannot be deduplicated is not retried after a timeout."""
    expect_ok(harness, _put_without_session(harness, b"before"), "a put request")
    harness.handler = on_first("put", 9, lambda request: drop_reply(harness, request))
    expect_uncertain(
        harness,
        _put_without_session(harness, b"once"),
        "a sessionless put that received no reply",
    )
    attempts = _attempts(harness, b"once")
    expect(
        len(attempts) == 1,
        f"the client sent a sessionless write {len(attempts)} times, expected no retries",
    )
    expect(
        not attempts[0].message.session,
        "the client used a session, although the command specified `session: false`",
    )


@client_case("C61", node_count=2, sessionless=True)
def unknown_outcome_without_session(harness: Harness) -> None:
    """Check that a write that cannot be deduplicated is not retried after `applied: unknown`."""
    expect_ok(harness, _put_without_session(harness, b"before"), "a put request")
    harness.handler = on_first("put", 1, lambda _request: reject("timeout", "unknown"))
    expect_uncertain(
        harness,
        _put_without_session(harness, b"once"),
        "a sessionless put that received `applied: unknown`",
    )
    count = len(_attempts(harness, b"once"))
    expect(count == 1, f"the client sent a sessionless write {count} times, expected no retries")


@client_case("C62", sessionless=True)
def busy_without_session(harness: Harness) -> None:
    """Check that a write is retried if it was definitely not applied."""
    harness.handler = on_first("put", 2, lambda _request: reject("busy"))
    expect_ok(
        harness,
        _put_without_session(harness, b"v"),
        "a sessionless put that was initially rejected with `busy`",
    )
    if harness.received("open_session") and any(
        request.message.session for request in harness.received("put")
    ):
        raise ConformanceError(
            "the client used a session, although the command specified `session: false`"
        )
