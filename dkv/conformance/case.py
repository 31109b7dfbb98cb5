"""What test cases are written with: their declaration, and what they expect of an answer."""

import time
from collections.abc import Callable
from typing import Any, NamedTuple

from dkv.conformance.driver import ConformanceError
from dkv.conformance.fake_node import FakeReply, ReceivedOp, build_error
from dkv.conformance.harness import Harness

_ERROR_CLASSES = ("rejected", "uncertain")
_MAX_ERROR_CHARS = 160  # characters of a driver's words
_ASKS_S = 0.05  # between two questions whether something is still held
_OPERATIONS = {"lease": ("grant", "txn"), "lock": ("txn",)}  # of lines that have another name

Fields = dict[str, Any]
Handler = Callable[[ReceivedOp], list[FakeReply] | None]


class Case(NamedTuple):
    """A test case of one rule. It needs `size` nodes, and a driver that works on `outstanding`
    lines at once. `sessionless`: the binding must offer writes without a session.
    `bundle`: it must read bundles. `needs`: what the driver must name in `offers`."""

    rule: str
    run: Callable[[Harness], None]
    size: int
    outstanding: int
    sessionless: bool
    bundle: bool
    needs: str

    @property
    def name(self) -> str:
        return self.run.__name__


CLIENT_CASES: list[Case] = []


def client_case(
    rule: str,
    *,
    size: int = 1,
    outstanding: int = 1,
    sessionless: bool = False,
    bundle: bool = False,
    needs: str = "",
) -> Callable[[Callable[[Harness], None]], Callable[[Harness], None]]:
    """Declare a test case of a rule."""

    def register(run: Callable[[Harness], None]) -> Callable[[Harness], None]:
        CLIENT_CASES.append(Case(rule, run, size, outstanding, sessionless, bundle, needs))
        return run

    return register


# -- what is expected ----------------------------------------------------------------------------
def expect(condition: object, message: str) -> None:
    if not condition:
        raise ConformanceError(message)


def expect_ok(harness: Harness, call_id: int, description: str = "the call") -> Fields:
    """Return the `ok` of a line's answer, for which a node must have been asked."""
    outcome = harness.wait_for_outcome(call_id)
    result = outcome.get("ok")
    if type(result) is not dict:
        raise ConformanceError(f"{description} should have succeeded and ended as {_describe_error(outcome)}")
    names = _OPERATIONS.get(harness.ops[call_id], (harness.ops[call_id],))
    message = f"{description} is said to have succeeded: no operation `{names[0]}` arrived"
    expect(harness.received(*names), message)
    return result


def is_held(harness: Harness) -> bool:
    """Return whether the client says that it holds its lease or lock. An error says no."""
    result = harness.wait_for_outcome(harness.call("held")).get("ok")
    return type(result) is dict and result.get("held") is not False


def is_lost_within(harness: Harness, timeout_s: float) -> bool:
    """Ask until the client says that it has lost its lease or lock, for the last time after
    `timeout_s`. Returns whether it did."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline and is_held(harness):
        harness.wait_for(lambda: False, _ASKS_S)
    return not is_held(harness)


def _expect_error(harness: Harness, call_id: int, kind: str, description: str) -> Fields:
    outcome = harness.wait_for_outcome(call_id)
    error = outcome.get("error")
    if type(error) is not dict:
        raise ConformanceError(f"{description} should be {kind} and ended as {str(outcome)[:200]}")
    expect(error.get("class") == kind, f"{description} should be {kind} and ended as {_describe_error(outcome)}")
    is_definite = error.get("applied") == "no"
    expect(is_definite == (kind == "rejected"), f"class and `applied` differ: {_describe_error(outcome)}")
    return error


def expect_rejected(harness: Harness, call_id: int, description: str = "the call") -> Fields:
    """Return the error of a line that must have failed definitely: nothing was executed."""
    return _expect_error(harness, call_id, "rejected", description)


def expect_uncertain(harness: Harness, call_id: int, description: str = "the call") -> Fields:
    """Return the error of a line whose outcome must be unknown."""
    return _expect_error(harness, call_id, "uncertain", description)


def _describe_error(outcome: Fields) -> str:
    error = outcome.get("error")
    if type(error) is not dict:
        return str(outcome)[:200]
    if error.get("class") not in _ERROR_CLASSES:
        return f"an error whose class is {error.get('class')!r}, not one of {', '.join(_ERROR_CLASSES)}"
    details = f"{error['class']}, {error.get('code')}, applied {error.get('applied')}"
    return f"{details} ({str(error.get('words')).strip()[:_MAX_ERROR_CHARS]})"


# -- what nodes do -------------------------------------------------------------------------------
NO_REPLY: list[FakeReply] = []


def drop_reply(harness: Harness, request: ReceivedOp) -> list[FakeReply]:
    """Execute a write and send no reply."""
    harness.process(request)
    return NO_REPLY


def reject(code: str, applied: str = "no", leader: str = "", **extra: Any) -> list[FakeReply]:
    """Refuse the whole message with this error."""
    return [FakeReply(errors=(build_error(code, applied, leader, **extra),))]


def on_first(name: str, count: int, handler: Handler) -> Handler:
    """Let `handler` answer the first `count` of these operations, and the node all others."""
    left = [count]

    def decide(request: ReceivedOp) -> list[FakeReply] | None:
        if request.name != name or left[0] == 0:
            return None
        left[0] -= 1
        return handler(request)

    return decide


def on_every(name: str, handler: Handler) -> Handler:
    return on_first(name, 1_000_000, handler)
