"""Test cases about refusals (rules C50 to C57, C63): what is sent again, when, and until when."""

import time
from itertools import pairwise

from dkv.conformance.case import (
    SILENCE,
    always,
    client_case,
    done,
    expect,
    first,
    refuse,
    rejected,
    uncertain,
)
from dkv.conformance.fake_node import FakeReply, Seen
from dkv.conformance.harness import LATE_S, Harness

_FINAL = ("denied", "too_large", "bad_request", "unsupported", "compacted")
_REFUSALS = 5  # per call, before it is answered
_CALLS = 8
_ALIKE = 4  # so many shortest pauses differ little if the client does not randomize them
_SPREAD = 0.12
_SPREAD_S = 0.006
_TIMER_S = 0.003  # a timer may end a pause this much too early


@client_case("C50")
def refused_for_good(harness: Harness) -> None:
    for place, code in enumerate(_FINAL):
        value = b"%d" % place
        harness.react = always("put", lambda _seen, code=code: refuse(code))  # type: ignore[misc]
        error = rejected(harness, harness.call("put", key=b"k", value=value), f"a put: {code}")
        expect(error.get("code") == code, f"the code {code} became {error.get('code')}")
        count = sum(seen.arguments["value"] == value for seen in harness.asked("put"))
        expect(count == 1, f"after {code} it was sent {count - 1} times more")


def _pauses(harness: Harness, calls: int) -> list[list[float]]:
    """Return the pauses (s) between the attempts of each of `calls` calls."""
    found = []
    for call in range(calls):
        value = b"%d" % call
        harness.react = first("put", _REFUSALS, lambda _seen: refuse("busy"))
        done(harness, harness.call("put", key=b"k", value=value), "a put refused as busy at first")
        times = [seen.at_s for seen in harness.asked("put") if seen.arguments["value"] == value]
        gaps = [b - a for a, b in pairwise(times)][:_REFUSALS]
        expect(len(gaps) == _REFUSALS, f"{len(gaps)} attempts more after {_REFUSALS} refusals")
        found.append(gaps)
    return found


@client_case("C51")
def pauses_grow(harness: Harness) -> None:
    pauses = _pauses(harness, 3)
    for gaps in pauses:
        soonest = min(gaps)
        expect(soonest > 0.010 - _TIMER_S, f"the next attempt came {soonest * 1e3:.1f} ms later")
        expect(max(gaps) < 2.0, f"a pause of {max(gaps):.1f} s")
    shortest = [min(gaps) * 1e3 for gaps in zip(*pauses, strict=True)]  # a busy machine adds some
    shown = ", ".join(f"{gap:.0f}" for gap in shortest)
    expect(shortest[-1] > 2 * shortest[0], f"pauses of {shown} ms do not grow")


@client_case("C52")
def pauses_are_drawn(harness: Harness) -> None:
    """A busy machine can only lengthen pauses, so the shortest pauses after each attempt are
    compared. They must differ after at least one of the last four attempts. A client that
    randomizes its pauses fails by chance once in 5,000 runs."""
    places = [sorted(gaps)[:_ALIKE] for gaps in zip(*_pauses(harness, _CALLS), strict=True)][1:]
    alike = [gaps[-1] - gaps[0] < max(_SPREAD * gaps[0], _SPREAD_S) for gaps in places]
    shown = ", ".join(f"{gaps[0] * 1e3:.0f} to {gaps[-1] * 1e3:.0f} ms" for gaps in places)
    expect(not all(alike), f"the pauses of {_CALLS} calls are alike: the shortest four {shown}")


@client_case("C53", size=2)
def refused_for_now(harness: Harness) -> None:
    harness.react = first("put", 1, lambda _seen: refuse("not_leader"))
    done(harness, harness.call("put", key=b"k", value=b"v"), "a put after `not_leader`")
    times = [seen.at_s for seen in harness.asked("put")]
    expect(len(times) == 2, f"it was sent {len(times)} times, not twice")
    expect(times[1] - times[0] < 0.5, f"it was sent again after {times[1] - times[0]:.2f} s")


@client_case("C54", size=2)
def a_node_that_stops(harness: Harness) -> None:
    left: list[str] = []

    def react(seen: Seen) -> list[FakeReply] | None:
        if seen.name == "put" and not left:
            left.append(seen.node)
        return refuse("stopping") if seen.name == "put" and seen.node in left else None

    harness.react = react
    done(harness, harness.call("put", key=b"k", value=b"v", timeout_ms=3_000), "a put at two nodes")
    count = sum(seen.node in left for seen in harness.asked("put"))
    expect(count <= 3, f"the node that stops was asked {count} times")


@client_case("C55", size=2)
def a_read_without_an_answer(harness: Harness) -> None:
    done(harness, harness.call("put", key=b"k", value=b"v"), "a put")
    harness.react = first("get", 1, lambda _seen: SILENCE)
    item = done(harness, harness.call("get", key=b"k", timeout_ms=6_000), "a get")
    expect(item.get("value") == b"v".hex(), f"the value became {item.get('value')}")


@client_case("C56")
def a_deadline(harness: Harness) -> None:
    done(harness, harness.call("get", key=b"k"), "a get")
    harness.react = lambda _seen: SILENCE
    began = time.monotonic()
    number = harness.call("put", key=b"k", value=b"v", timeout_ms=900)
    harness.answer(number)
    took = time.monotonic() - began
    expect(took > 0.7, f"a call with 900 ms ended after {took:.2f} s")
    expect(took < 0.9 + 2 * LATE_S, f"a call with 900 ms ended after {took:.2f} s")
    puts = [s for s in harness.asked("put", "open_session") if s.at_s > began]
    longest = max((seen.message.ttl_ms for seen in puts), default=0)
    expect(puts, "nothing of it was sent")
    expect(longest <= 900, f"a call with 900 ms was sent with a ttl_ms of {longest}")


@client_case("C57")
def refused_in_every_attempt(harness: Harness) -> None:
    done(harness, harness.call("put", key=b"k", value=b"1"), "a put")
    harness.react = always("put", lambda _seen: refuse("busy"))
    number = harness.call("put", key=b"k", value=b"2", timeout_ms=900)
    rejected(harness, number, "a put refused as busy in each attempt")


@client_case("C63")
def one_attempt_without_an_answer(harness: Harness) -> None:
    """The first attempt gets no reply. Every later attempt is refused with `applied: no`, which
    speaks only of that attempt."""
    done(harness, harness.call("put", key=b"k", value=b"1"), "a put")
    silent = first("put", 1, lambda _seen: SILENCE)
    later = always("put", lambda _seen: refuse("busy"))
    harness.react = lambda seen: later(seen) if (replies := silent(seen)) is None else replies
    number = harness.call("put", key=b"k", value=b"2", timeout_ms=3_500)
    uncertain(harness, number, "a put of which one attempt is without an answer")
