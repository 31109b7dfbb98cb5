"""Test cases about writes (rules C60 to C72): sessions, unknown outcomes, execution only once."""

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
    unheard,
)
from dkv.conformance.driver import Broken
from dkv.conformance.fake_node import FakeReply, Seen
from dkv.conformance.harness import Harness

_PATIENT_MS = 6_000
_IDLE_MS = 1_200


def _lose_an_answer(harness: Harness, value: bytes, **more: int) -> int:
    """Begin a put whose first attempt is executed, but gets no reply."""
    done(harness, harness.call("put", key=b"k", value=b"before"), "a put")
    harness.react = first("put", 1, lambda seen: unheard(harness, seen))
    return harness.call("put", key=b"k", value=value, timeout_ms=_PATIENT_MS, **more)


def _attempts(harness: Harness, value: bytes) -> list[Seen]:
    return [seen for seen in harness.asked("put") if seen.arguments["value"] == value]


# -- in a session --------------------------------------------------------------------------------
@client_case("C60", size=2)
def a_write_whose_answer_is_lost(harness: Harness) -> None:
    done(harness, _lose_an_answer(harness, b"once"), "a put whose first answer was lost")
    attempts = _attempts(harness, b"once")
    expect(len(attempts) >= 2, "it was not sent again")
    places = {(s.message.session, s.sequence) for s in attempts}
    expect(len(places) == 1, "session or sequence changed with the retry")
    expect(attempts[0].message.session, "it was sent without a session")
    times = harness.store.executed.count(attempts[0].op)
    expect(times == 1, f"it was executed {times} times")


@client_case("C64", size=2)
def an_answer_that_says_unknown(harness: Harness) -> None:
    done(harness, harness.call("put", key=b"k", value=b"before"), "a put")
    harness.react = first("put", 1, lambda _seen: refuse("timeout", "unknown"))
    done(
        harness, harness.call("put", key=b"k", value=b"once"), "a put after `unknown`, in a session"
    )
    attempts = _attempts(harness, b"once")
    expect(len({s.sequence for s in attempts}) == 1, "the retry has another sequence")


@client_case("C64")
def unknown_and_then_refused(harness: Harness) -> None:
    done(harness, harness.call("put", key=b"k", value=b"before"), "a put")
    vague = first("put", 1, lambda _seen: refuse("timeout", "unknown"))
    harness.react = lambda seen: vague(seen) or always("put", lambda _seen: refuse("busy"))(seen)
    number = harness.call("put", key=b"k", value=b"2", timeout_ms=900)
    uncertain(harness, number, "a put told `unknown`, and then refused")


@client_case("C65", size=2)
def a_condition_that_failed(harness: Harness) -> None:
    number = _lose_an_answer(harness, b"never", expected=99)
    error = rejected(harness, number, "a put whose condition failed, told on its retry")
    expect(error.get("code") == "condition_failed", f"its code became {error.get('code')}")
    expect(error.get("key_revision") == 1, f"key_revision became {error.get('key_revision')}")


@client_case("C66", size=2)
def a_session_that_is_lost_meanwhile(harness: Harness) -> None:
    _lost_on_retry(harness, "session_lost")


@client_case("C66", size=2)
def a_sequence_that_is_stale(harness: Harness) -> None:
    _lost_on_retry(harness, "stale")


def _lost_on_retry(harness: Harness, code: str) -> None:
    """The first attempt gets no reply. A node that never saw it refuses the retry with `code` and
    `applied: no`, which speaks only of the retry."""
    done(harness, harness.call("put", key=b"k", value=b"before"), "a put")
    silent = first("put", 1, lambda _seen: SILENCE)
    then = first("put", 9, lambda _seen: refuse(code))
    harness.react = lambda seen: then(seen) if (replies := silent(seen)) is None else replies
    number = harness.call("put", key=b"k", value=b"2", timeout_ms=_PATIENT_MS)
    uncertain(harness, number, f"a put whose retry was told {code}")


@client_case("C67", size=2)
def no_second_session(harness: Harness) -> None:
    number = _lose_an_answer(harness, b"once")
    harness.run(lambda: bool(_attempts(harness, b"once")), 3.0)
    harness.store.sessions.clear()
    harness.answer(number)
    sessions = {seen.message.session for seen in _attempts(harness, b"once")}
    expect(len(sessions) == 1, f"the same write was sent under the sessions {sorted(sessions)}")
    op = _attempts(harness, b"once")[0].op
    expect(harness.store.executed.count(op) == 1, "it was executed twice")


@client_case("C68")
def a_session_that_is_lost(harness: Harness) -> None:
    done(harness, harness.call("put", key=b"k", value=b"1"), "a put")
    harness.store.sessions.clear()
    harness.answer(harness.call("put", key=b"k", value=b"2"))  # refused, or done in a new session
    done(harness, harness.call("put", key=b"k", value=b"3"), "the put after `session_lost`")
    session = _attempts(harness, b"3")[-1].message.session
    expect(session in harness.store.sessions, f"it names the session {session}")


@client_case("C73")
def an_error_of_what_was_done(harness: Harness) -> None:
    """No node of today says `applied: yes`."""
    harness.react = first("put", 1, lambda _seen: refuse("novel_answer", "yes"))
    number = harness.call("put", key=b"k", value=b"2")
    if "ok" not in harness.answer(number):
        error = uncertain(harness, number, "a put that was done, and has an error")
        expect(error.get("applied") == "yes", f"`applied` became {error.get('applied')}")


@client_case("C70", outstanding=2)
def lowest_waits_for_answers(harness: Harness) -> None:
    """The first of three puts is answered after the other two."""
    done(harness, harness.call("put", key=b"k", value=b"before"), "a put")

    def react(seen: Seen) -> list[FakeReply] | None:
        if seen.name != "put" or seen.arguments["value"] != b"slow":
            return None
        return [harness.carry_out(seen)._replace(after_s=0.6)]

    harness.react = react
    slow = harness.call("put", key=b"a", value=b"slow")
    harness.run(lambda: bool(_attempts(harness, b"slow")), 3.0)
    for value in (b"x", b"y"):
        done(harness, harness.call("put", key=b"b", value=value), "a put beside a slow one")
    held = _attempts(harness, b"slow")[0].sequence
    beyond = [s for v in (b"x", b"y") for s in _attempts(harness, v) if s.message.lowest > held]
    expect(not beyond, f"`lowest` passed {held}, which had no answer")
    done(harness, slow, "a slow put")


@client_case("C71")
def lowest_follows(harness: Harness) -> None:
    for number in range(5):
        done(harness, harness.call("put", key=b"k", value=b"%d" % number), "a put")
    last = harness.asked("put")[-1].message
    message = f"sequence {last.first} came with `lowest` {last.lowest}: all were answered"
    expect(last.lowest == last.first, message)


@client_case("C72")
def a_session_that_idles(harness: Harness) -> None:
    harness.store.session_ttl_ms = _IDLE_MS
    done(harness, harness.call("put", key=b"k", value=b"1"), "a put")
    harness.run(lambda: False, _IDLE_MS * 1.3 / 1_000)
    done(harness, harness.call("put", key=b"k", value=b"2"), "a put after the session's time")
    old, new = (_attempts(harness, value)[0].message.session for value in (b"1", b"2"))
    message = "it was sent in the session whose time was over"
    expect(new != old or harness.asked("keep_alive"), message)


# -- without a session ---------------------------------------------------------------------------
def _plain(harness: Harness, value: bytes) -> int:
    return harness.call("put", key=b"k", value=value, session=False, timeout_ms=3_000)


@client_case("C61", size=2, sessionless=True)
def silence_without_a_session(harness: Harness) -> None:
    done(harness, _plain(harness, b"before"), "a put")
    harness.react = first("put", 9, lambda seen: unheard(harness, seen))
    uncertain(harness, _plain(harness, b"once"), "a put without a session and without an answer")
    attempts = _attempts(harness, b"once")
    expect(len(attempts) == 1, f"it was sent {len(attempts)} times")
    expect(not attempts[0].message.session, "it was sent in a session")


@client_case("C61", size=2, sessionless=True)
def unknown_without_a_session(harness: Harness) -> None:
    done(harness, _plain(harness, b"before"), "a put")
    harness.react = first("put", 1, lambda _seen: refuse("timeout", "unknown"))
    uncertain(harness, _plain(harness, b"once"), "a put without a session whose outcome is unknown")
    count = len(_attempts(harness, b"once"))
    expect(count == 1, f"it was sent {count} times")


@client_case("C62", sessionless=True)
def busy_without_a_session(harness: Harness) -> None:
    harness.react = first("put", 2, lambda _seen: refuse("busy"))
    done(harness, _plain(harness, b"v"), "a put without a session, refused as busy at first")
    if harness.asked("open_session") and any(s.message.session for s in harness.asked("put")):
        raise Broken("it was sent in a session")
