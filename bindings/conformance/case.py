"""Building blocks for conformance test cases: registration, assertions and fault injection.

The assertions examine the JSON outcomes that the driver reports (see README.md), and raise
`ConformanceError`.
"""

import time
from collections.abc import Callable
from typing import Any, NamedTuple

from bindings.conformance.driver import ConformanceError
from bindings.conformance.fake_node import FakeReply, Handler, ReceivedOp, build_error
from bindings.conformance.harness import Harness

_ERROR_CLASSES = ("rejected", "uncertain")
_MAX_ERROR_CHARS = 160
_POLL_INTERVAL_S = 0.05
# A correct client passes every check of its timing if the nodes are late by less than this.
_HARMLESS_STALL_S = 0.4
# The protocol operations that may implement a driver command, where the names differ.
_OPERATIONS = {"lease": ("lease_grant", "txn"), "lock": ("txn",)}

Fields = dict[str, Any]


class Case(NamedTuple):
    """A test case. It is skipped if the driver lacks a required capability.

    Attributes:
        rule: The id of the rule under test in docs/protocol.md, such as "C10".
        run: The test function.
        node_count: The number of nodes.
        outstanding: How many concurrent calls the driver must support.
        sessionless: Whether the client must support writes without a session.
        bundle: Whether the client must support bundles, which hold all credentials in one file.
        needs: A required optional feature: "txn", "lease", "watch", "lock", or "" for none.
    """

    rule: str
    run: Callable[[Harness], None]
    node_count: int
    outstanding: int
    sessionless: bool
    bundle: bool
    needs: str

    @property
    def name(self) -> str:
        """The name of the test function."""
        return self.run.__name__


CLIENT_CASES: list[Case] = []


def client_case(
    rule: str,
    *,
    node_count: int = 1,
    outstanding: int = 1,
    sessionless: bool = False,
    bundle: bool = False,
    needs: str = "",
) -> Callable[[Callable[[Harness], None]], Callable[[Harness], None]]:
    """Return a decorator that registers a test case. `Case` describes the arguments."""

    def register(run: Callable[[Harness], None]) -> Callable[[Harness], None]:
        CLIENT_CASES.append(Case(rule, run, node_count, outstanding, sessionless, bundle, needs))
        return run

    return register


# -- Assertions ----------------------------------------------------------------------------------
def expect(condition: object, message: str) -> None:
    """Fail the test case with `message` unless the condition is true."""
    if not condition:
        raise ConformanceError(message)


def expect_unless_stalled(harness: Harness, condition: object, message: str) -> None:
    """Like `expect`, for a condition that needs punctual nodes during the latest call.

    A busy machine can suspend the harness. The nodes then really are silent, and a client is right
    to time out and retry.
    """
    expect(condition or harness.longest_stall_s > _HARMLESS_STALL_S, message)


def expect_ok(harness: Harness, call_id: int, description: str = "the call") -> Fields:
    """Wait for a call, check that it succeeded and reached a node, and return its result."""
    outcome = harness.wait_for_outcome(call_id)
    result = outcome.get("ok")
    if type(result) is not dict:
        raise ConformanceError(f"expected {description} to succeed, got {_describe_error(outcome)}")
    names = _OPERATIONS.get(harness.ops[call_id], (harness.ops[call_id],))
    message = (
        f"the client reported success for {description}, "
        f"but no node received a `{names[0]}` operation"
    )
    expect(harness.received(*names), message)
    return result


def is_held(harness: Harness) -> bool:
    """Return whether the client reports its lease or lock as held. An error counts as False."""
    result = harness.wait_for_outcome(harness.call("held")).get("ok")
    return type(result) is dict and result.get("held") is not False


def is_lost_within(harness: Harness, timeout_s: float) -> bool:
    """Return whether the client reports the loss of its lease or lock within the timeout."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline and is_held(harness):
        harness.run_for(_POLL_INTERVAL_S)
    return not is_held(harness)


def _expect_error(harness: Harness, call_id: int, kind: str, description: str) -> Fields:
    outcome = harness.wait_for_outcome(call_id)
    error = outcome.get("error")
    if type(error) is not dict:
        raise ConformanceError(
            f"expected {description} to be reported as {kind}, got {str(outcome)[:200]}"
        )
    expect(
        error.get("class") == kind,
        f"expected {description} to be reported as {kind}, got {_describe_error(outcome)}",
    )
    is_definite = error.get("applied") == "no"
    expect(
        is_definite == (kind == "rejected"),
        "the error's `class` and `applied` fields contradict each "
        f"other: {_describe_error(outcome)}",
    )
    return error


def expect_rejected(harness: Harness, call_id: int, description: str = "the call") -> Fields:
    """Wait for a call, check that it failed as definitely not applied, and return its error."""
    return _expect_error(harness, call_id, "rejected", description)


def expect_uncertain(harness: Harness, call_id: int, description: str = "the call") -> Fields:
    """Wait for a call, check that it failed as possibly applied, and return its error."""
    return _expect_error(harness, call_id, "uncertain", description)


def _describe_error(outcome: Fields) -> str:
    error = outcome.get("error")
    if type(error) is not dict:
        return str(outcome)[:200]
    if error.get("class") not in _ERROR_CLASSES:
        classes = ", ".join(_ERROR_CLASSES)
        return f"an error with invalid class {error.get('class')!r} (valid classes: {classes})"
    details = f"class={error['class']} code={error.get('code')} applied={error.get('applied')}"
    message = str(error.get("message"))
    return f"{details} ({message.strip()[:_MAX_ERROR_CHARS]})"


# -- Fault injection -----------------------------------------------------------------------------
# A `Handler` returns the replies to an operation, or None to let the fake node serve it normally.
NO_REPLY: list[FakeReply] = []


def drop_reply(harness: Harness, request: ReceivedOp) -> list[FakeReply]:
    """Execute a write and send no reply."""
    harness.process(request)
    return NO_REPLY


def reject(code: str, applied: str = "no", leader: str = "", **extra: Any) -> list[FakeReply]:
    """Return a reply that rejects the request.

    `applied` says whether the request took effect, `leader` is a hint at the current leader, and
    `extra` holds further fields of the error.
    """
    return [FakeReply(errors=(build_error(code, applied, leader, **extra),))]


def on_first(name: str, count: int, handler: Handler) -> Handler:
    """Return a handler that applies `handler` to the first `count` operations called `name`."""
    remaining = count

    def handle(request: ReceivedOp) -> list[FakeReply] | None:
        nonlocal remaining
        if request.name != name or remaining == 0:
            return None
        remaining -= 1
        return handler(request)

    return handle


def on_every(name: str, handler: Handler) -> Handler:
    """Return a handler that applies `handler` to every operation called `name`."""
    return on_first(name, 1_000_000, handler)


def chain(primary: Handler, fallback: Handler) -> Handler:
    """Return a handler that uses `fallback` for the operations that `primary` does not handle."""

    def handle(request: ReceivedOp) -> list[FakeReply] | None:
        replies = primary(request)
        return fallback(request) if replies is None else replies

    return handle
