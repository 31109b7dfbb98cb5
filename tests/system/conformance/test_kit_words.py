"""What the kit tells the author of a client: the mistake itself, and where it was made."""

import sys
from typing import Any

import msgpack
import pytest
from click.testing import CliRunner

from dkv.cli.conformance import command, runner
from dkv.cli.conformance.case import CLIENT_CASES
from dkv.cli.conformance.fake_node import FakeNode
from dkv.cli.conformance.fake_store import FakeStore
from dkv.cli.conformance.rules import ADVISED
from dkv.cli.conformance.runner import judge_client
from dkv.cli.conformance.transcript import why_no_message
from dkv.cli.conformance.verdicts import BROKEN
from dkv.cli.ctl.main import cli
from tests.system.conformance.test_client_kit import judge

PUT = ("put", b"k", b"v")


def node(react: Any = lambda _seen: None) -> FakeNode:
    return FakeNode("n1", FakeStore(), None, react, dict)


def ask(asked: FakeNode, *ops: Any, ttl_ms: int = 5_000, session: int = 0) -> list[Any]:
    frame = msgpack.packb((2, 7, session, session, session, ttl_ms, ops))
    return [post.reply for post in asked.receive(b"client", (frame,), 1.0, 1)]


# -- malformed messages --------------------------------------------------------------------------
def test_a_malformed_message_is_answered_as_by_a_real_node() -> None:
    asked = node()
    ((number, _place, (error,), _revision, results),) = ask(asked, PUT, ttl_ms=-1)
    assert (number, error["code"], results) == (7, "bad_request", ())
    assert error["words"] == "`ttl_ms` must be between 0 and 600000"
    assert "place" not in error
    assert [breach.rule for breach in asked.breaches] == ["C3"]


def test_the_trace_shows_messages_and_their_answers() -> None:
    asked = node()
    ask(asked, ("put", "k"))
    ask(asked, PUT)
    assert [note.words for note in asked.notes] == [
        "got id 7, not sound: `key` must be a bin",
        "said to id 7[0]: revision 0, []; bad_request, applied no, retry never",
        "got id 7[0] put b'k' b'v' ttl 5000 ms",
        "said to id 7[0]: revision 1, [1]",
    ]


def test_only_a_connection_that_libzmq_may_have_made_unnoticed_need_not_present_first() -> None:
    secured = FakeNode("n1", FakeStore(), b"certificate", lambda _seen: None, dict)
    frame = msgpack.packb((2, 7, 0, 0, 0, 5_000, (PUT,)))
    secured.hang_up()  # nobody was connected
    secured.receive(b"first", (frame,), 1.0, 1)
    assert [breach.rule for breach in secured.breaches] == ["C4"]
    secured.hang_up()
    (post,) = secured.receive(b"second", (frame,), 2.0, 2)
    assert post.reply[2][0]["code"] == "certificate_needed"
    assert len(secured.breaches) == 1


def test_the_trace_shows_silence() -> None:
    silent = node(lambda _seen: [])
    ask(silent, PUT)
    assert silent.notes[-1].words == "says nothing to id 7[0]"


def test_operations_are_answered_together_as_by_a_real_node() -> None:
    get = ("get", b"k")
    replies = ask(node(), PUT, PUT, get, get, (*get, True), ("members",), ("status",))
    assert [(place, len(results)) for _id, place, _e, _r, results, *_more in replies] == [
        (0, 2),
        (2, 2),
        (4, 1),
        (5, 1),
        (6, 1),
    ]


def test_operations_without_a_session_are_judged_one_by_one() -> None:
    ((_id, place, errors, _revision, results),) = ask(
        node(), ("close_session", 9), ("open_session",)
    )
    assert [(error["place"], error["code"]) for error in errors] == [(0, "session_lost")]
    assert (place, results) == (0, (None, (1, 600_000)))


NO_MESSAGES = {
    "3 frames": (b"DKV1", b"id", b"\x80"),
    "not msgpack": (b"\xc1",),
    "beginning with 2": (msgpack.packb((1, 7, 0, 0, 0, 1, [PUT])),),
    "str that is not UTF-8": (b"\x92\x02\xa1\xff",),
    "id is no int": (msgpack.packb((2, b"7", 0, 0, 0, 1, [PUT])),),
}


@pytest.mark.parametrize("why", NO_MESSAGES)
def test_the_reason_why_frames_are_no_message_is_given(why: str) -> None:
    frames = NO_MESSAGES[why]
    assert why in why_no_message(frames)
    asked = node()
    assert asked.receive(b"client", frames, 1.0, 1) == []
    assert [breach.rule for breach in asked.breaches] == ["C1"]


def test_a_driver_that_only_claims_success_is_found() -> None:
    """A driver that is not finished may answer every line alike."""
    (dead, mute) = judge_client((sys.executable, "-c", _SAYS_SO), ("C40",))
    words = "a put is said to have succeeded: no operation `put` arrived"
    assert {(verdict.outcome, verdict.words) for verdict in (dead, mute)} == {(BROKEN, words)}


_SAYS_SO = """
import json, sys
print('{"ready": "stub"}', flush=True)
for line in sys.stdin:
    print(json.dumps({"n": json.loads(line)["n"], "ok": {"key_revision": 1}}), flush=True)
"""


# -- verdicts ------------------------------------------------------------------------------------
def test_a_rule_of_the_wire_alone_is_tried_by_every_play(monkeypatch: pytest.MonkeyPatch) -> None:
    """It was said to be kept, and nothing had been played."""
    one = [case for case in CLIENT_CASES if case.name == "a_slow_reply"]
    monkeypatch.setattr(runner, "CLIENT_CASES", one)
    (verdict,) = judge("reference", "never_presents", rules=("C4",))
    assert (verdict.rule, verdict.outcome) == ("C4", BROKEN)


def test_a_failed_case_names_the_broken_rule_about_messages() -> None:
    verdicts = judge("reference", "speaks_another_version", rules=("C21",))
    (play,) = [verdict for verdict in verdicts if verdict.rule == "C21"]
    assert "on the way C1 was broken" in play.words


def test_a_session_that_has_expired_is_not_tried_first() -> None:
    """Once a client that used it, was refused, and took another session passed this rule."""
    mistakes = ("trusts_idle_sessions", "takes_a_second_session")
    (verdict,) = judge("reference", *mistakes, rules=("C72",))
    assert (verdict.outcome, verdict.words) == (
        BROKEN,
        "it was sent in the session whose time was over",
    )


def test_the_list_says_which_rules_are_advice() -> None:
    lines = CliRunner().invoke(cli, ["conformance", "client", "--list"]).stdout.splitlines()
    assert {line.split()[0] for line in lines if line.endswith("(advice).")} == ADVISED


def test_ignored_advice_is_not_counted_as_kept() -> None:
    assert command._summary({"C10"}, set()) == "1 rule is kept"
    assert command._summary({"C10", "C11", "C43"}, {"C43"}) == (
        "2 rules are kept; these recommendations (SHOULD) are not: C43"
    )


@pytest.mark.parametrize("rule", ["C1", "C5"])
def test_a_client_that_sends_nothing_keeps_no_rule_about_messages(rule: str) -> None:
    (verdict,) = judge_client([sys.executable, "-c", ""], [rule], jobs=8)
    assert (verdict.rule, verdict.outcome) == (rule, BROKEN)
    assert verdict.words == "no request came by which it could be judged"
