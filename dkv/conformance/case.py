"""What test cases are written with: their declaration, and what they expect of an answer."""

import time
from collections.abc import Callable
from typing import Any, NamedTuple

from dkv.conformance.driver import Broken
from dkv.conformance.fake_node import FakeReply, Seen, refusal
from dkv.conformance.harness import Harness

CLASSES = ("rejected", "uncertain")
_SHOWN = 160  # characters of a driver's words
_ASKS_S = 0.05  # between two questions whether something is still held
_OPERATIONS = {"lease": ("grant", "txn"), "lock": ("txn",)}  # of lines that have another name

Fields = dict[str, Any]
React = Callable[[Seen], list[FakeReply] | None]


class Case(NamedTuple):
    """A test case of one rule. It needs `size` nodes, and a driver that works on `outstanding`
    lines at once. `sessionless`: the binding must offer writes without a session.
    `bundle`: it must read bundles. `needs`: what the driver must name in `offers`."""

    rule: str
    go: Callable[[Harness], None]
    size: int
    outstanding: int
    sessionless: bool
    bundle: bool
    needs: str

    @property
    def name(self) -> str:
        return self.go.__name__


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

    def declare(go: Callable[[Harness], None]) -> Callable[[Harness], None]:
        CLIENT_CASES.append(Case(rule, go, size, outstanding, sessionless, bundle, needs))
        return go

    return declare


# -- what is expected ----------------------------------------------------------------------------
def expect(holds: object, message: str) -> None:
    if not holds:
        raise Broken(message)


def done(harness: Harness, number: int, what: str = "the call") -> Fields:
    """Return the `ok` of a line's answer, for which a node must have been asked."""
    line = harness.answer(number)
    found = line.get("ok")
    if type(found) is not dict:
        raise Broken(f"{what} should have succeeded and ended as {_error(line)}")
    names = _OPERATIONS.get(harness.ops[number], (harness.ops[number],))
    message = f"{what} is said to have succeeded: no operation `{names[0]}` arrived"
    expect(harness.asked(*names), message)
    return found


def is_held(harness: Harness) -> bool:
    """Return whether the client says that it holds its lease or lock. An error says no."""
    found = harness.answer(harness.call("held")).get("ok")
    return type(found) is dict and found.get("held") is not False


def is_lost_within(harness: Harness, for_s: float) -> bool:
    """Ask until the client says that it has lost its lease or lock, for the last time after
    `for_s`. Returns whether it did."""
    give_up = time.monotonic() + for_s
    while time.monotonic() < give_up and is_held(harness):
        harness.run(lambda: False, _ASKS_S)
    return not is_held(harness)


def _failed(harness: Harness, number: int, kind: str, what: str) -> Fields:
    line = harness.answer(number)
    error = line.get("error")
    if type(error) is not dict:
        raise Broken(f"{what} should be {kind} and ended as {str(line)[:200]}")
    expect(error.get("class") == kind, f"{what} should be {kind} and ended as {_error(line)}")
    is_definite = error.get("applied") == "no"
    expect(is_definite == (kind == "rejected"), f"class and `applied` differ: {_error(line)}")
    return error


def rejected(harness: Harness, number: int, what: str = "the call") -> Fields:
    """Return the error of a line that must have failed definitely: nothing was executed."""
    return _failed(harness, number, "rejected", what)


def uncertain(harness: Harness, number: int, what: str = "the call") -> Fields:
    """Return the error of a line whose outcome must be unknown."""
    return _failed(harness, number, "uncertain", what)


def _error(line: Fields) -> str:
    error = line.get("error")
    if type(error) is not dict:
        return str(line)[:200]
    if error.get("class") not in CLASSES:
        return f"an error whose class is {error.get('class')!r}, not one of {', '.join(CLASSES)}"
    how = f"{error['class']}, {error.get('code')}, applied {error.get('applied')}"
    return f"{how} ({str(error.get('words')).strip()[:_SHOWN]})"


# -- what nodes do -------------------------------------------------------------------------------
SILENCE: list[FakeReply] = []


def unheard(harness: Harness, seen: Seen) -> list[FakeReply]:
    """Execute a write and send no reply."""
    harness.carry_out(seen)
    return SILENCE


def refuse(code: str, applied: str = "no", leader: str = "", **more: Any) -> list[FakeReply]:
    """Refuse the whole message with this error."""
    return [FakeReply(errors=(refusal(code, applied, leader, **more),))]


def first(name: str, count: int, react: React) -> React:
    """Let `react` answer the first `count` of these operations, and the node all others."""
    left = [count]

    def decide(seen: Seen) -> list[FakeReply] | None:
        if seen.name != name or left[0] == 0:
            return None
        left[0] -= 1
        return react(seen)

    return decide


def always(name: str, react: React) -> React:
    return first(name, 1_000_000, react)
