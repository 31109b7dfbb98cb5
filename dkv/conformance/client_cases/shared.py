"""Test cases about calls that share a message (rules C3, C6, C24, C56, C74): its limits, and calls
that end before the others.

A client that sends each operation alone passes.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from dkv.conformance.case import SILENCE, always, client_case, done, expect, refuse, rejected
from dkv.conformance.fake_node import FakeReply, Seen, refusal
from dkv.conformance.harness import Harness
from dkv.limits import KIB, MAX_OPERATIONS_PER_MESSAGE, SEQUENCE_WINDOW

_READING_S = 0.3  # how long a driver may need to read its lines
_SHORT_MS = 1_800
_LONG_MS = 9_000
_PATIENT_MS = 60_000
_TOO_MANY = MAX_OPERATIONS_PER_MESSAGE + 76
_TOO_LARGE = 512 * KIB  # all together
_STUCK_S = 2.0  # if no call ends for so long, they all wait


@contextmanager
def _together(harness: Harness) -> Iterator[None]:
    """Start the node only after the calls of this block, so that they may share a message."""
    harness.shut("n1")
    yield
    harness.run(lambda: False, _READING_S)
    harness.listen("n1")


def _all_succeed(harness: Harness, numbers: Iterable[int]) -> None:
    failed = [line for n in numbers if "ok" not in (line := harness.answer(n))]
    expect(not failed, f"{len(failed)} calls failed, such as {failed[:1]}"[:300])


@client_case("C3", outstanding=_TOO_MANY)
def more_operations_than_a_message_takes(harness: Harness) -> None:
    with _together(harness):
        numbers = [
            harness.call("get", key=b"%d" % n, timeout_ms=_LONG_MS) for n in range(_TOO_MANY)
        ]
    _all_succeed(harness, numbers)


@client_case("C3", outstanding=2)
def more_bytes_than_a_message_takes(harness: Harness) -> None:
    count = min(64, harness.outstanding)
    value = bytes(_TOO_LARGE // count)
    with _together(harness):
        numbers = [
            harness.call("put", key=b"%d" % n, value=value, timeout_ms=_LONG_MS)
            for n in range(count)
        ]
    _all_succeed(harness, numbers)


@client_case("C6", outstanding=2)
def more_writes_than_the_window_takes(harness: Harness) -> None:
    """One put gets no answer while others are made. At some point, all must wait for it."""
    done(harness, harness.call("put", key=b"k", value=b"before"), "a put")
    harness.react = lambda seen: (
        SILENCE if seen.name == "put" and seen.arguments["key"] == b"slow" else None
    )
    numbers = [harness.call("put", key=b"slow", value=b"v", timeout_ms=_PATIENT_MS)]
    harness.run(lambda: len(harness.asked("put")) > 1, 3.0)
    left = SEQUENCE_WINDOW + 76
    while left and harness.run(lambda: len(harness.ops) - len(harness.answers) == 1, _STUCK_S):
        count = min(left, harness.outstanding - 1)
        numbers += [
            harness.call("put", key=b"k", value=b"v", timeout_ms=_PATIENT_MS) for _ in range(count)
        ]
        left -= count
    harness.run(lambda: False, _READING_S)
    harness.react = lambda _seen: None
    _all_succeed(harness, numbers)


@client_case("C24", outstanding=2)
def one_of_three_is_denied(harness: Harness) -> None:
    """The client lacks the grant for the second key. A later call is allowed again."""
    keys = (b"mine/1", b"theirs", b"mine/2")

    def react(seen: Seen) -> list[FakeReply] | None:
        if seen.name != "get":
            return None
        reply = harness.carry_out(seen)
        places = range(seen.place, seen.place + seen.span)
        denied = [place for place in places if seen.message.ops[place][1] == b"theirs"]
        return [reply._replace(errors=tuple(refusal("denied", place=p) for p in denied) or None)]

    harness.react = react
    with _together(harness):
        before, theirs, after = [harness.call("get", key=k, timeout_ms=_LONG_MS) for k in keys]
    error = rejected(harness, theirs, "a get that was denied")
    expect(error.get("code") == "denied", f"the code denied became {error.get('code')}")
    for number in (before, after):
        done(harness, number, "a get beside one that was denied")
    done(harness, harness.call("get", key=keys[0]), "a get after one that was denied")
    count = sum(seen.arguments["key"] == b"theirs" for seen in harness.asked("get"))
    expect(count == 1, f"after denied it was sent {count - 1} times more")


@client_case("C56", outstanding=2)
def the_longest_deadline(harness: Harness) -> None:
    with _together(harness):
        harness.call("put", key=b"short", value=b"v", timeout_ms=_SHORT_MS)
        long = harness.call("put", key=b"long", value=b"v", timeout_ms=_LONG_MS)
    done(harness, long, "a put")
    (seen, *_more) = [s for s in harness.asked("put") if s.arguments["key"] == b"long"]
    ttl_ms = seen.message.ttl_ms
    message = f"a call with {_LONG_MS} ms was sent with a ttl_ms of {ttl_ms}, that of another call"
    expect(ttl_ms > _SHORT_MS, message)


@client_case("C74", outstanding=2)
def one_of_two_gives_up(harness: Harness) -> None:
    """The node is busy until the first call's deadline. The other one goes on."""
    harness.react = always("put", lambda _seen: refuse("busy"))
    with _together(harness):
        short = harness.call("put", key=b"short", value=b"v", timeout_ms=_SHORT_MS)
        long = harness.call("put", key=b"long", value=b"v", timeout_ms=_LONG_MS)
    error = harness.answer(short).get("error", {})
    harness.react = lambda _seen: None
    done(harness, long, "a put whose message was refused as busy at first")
    is_executed = any(op[1] == b"short" for op in harness.store.executed)
    message = "a put that had ended as rejected was executed later, with another one of its message"
    expect(not (is_executed and error.get("class") == "rejected"), message)
