"""Error messages give advice, and are punctuated correctly when joined from several parts."""

import errno
import re
from typing import get_args

import pytest
import zmq

from dkv._errors import RULES, Applied, Code, Misconfigured, request_error
from dkv._host import platforms
from dkv.client._engine.connections import describe_socket_error
from dkv_cli.exit_codes import to_command_error
from dkv_services.formatting.text import join_sentences


@pytest.mark.parametrize("code", RULES)
@pytest.mark.parametrize(
    "detail", ["no answer came", "The leader has changed; try again.", "Which one?"]
)
def test_request_errors_are_punctuated_correctly(code: Code, detail: str) -> None:
    """Details from the client are lowercase fragments, while those from a node are punctuated."""
    for applied in get_args(Applied):
        message = to_command_error(request_error(code, detail, applied)).message
        assert not re.search(r"[.,;:?!]{2}|came [A-Z]", message)
        assert all(re.match(r"[A-Za-z`]", part) for part in re.split(r"(?<=[.?!]) ", message))


def test_default_messages_have_no_final_period() -> None:
    assert [code for code, rule in RULES.items() if rule.message.endswith(".")] == []


def test_specific_advice_replaces_the_standard_advice() -> None:
    rule = RULES[Code.BUSY]
    assert rule.describe("queue is full") == "queue is full; retry shortly"
    assert rule.describe("queue is full; send less") == "queue is full; send less"


@pytest.mark.parametrize(
    ("code", "applied"), [(Code.CONDITION_FAILED, "no"), (Code.RESULT_UNAVAILABLE, "yes")]
)
def test_error_with_a_known_outcome_is_printed_unchanged(code: Code, applied: Applied) -> None:
    error = request_error(code, RULES[code].message, applied)
    assert to_command_error(error).message == str(error)


@pytest.mark.parametrize("code", [Code.TIMEOUT, Code.SESSION_LOST])
def test_unknown_outcome_advises_a_check_once(code: Code) -> None:
    error = request_error(code, RULES[code].message, "unknown")
    assert to_command_error(error).message.lower().count("check whether") == 1


def test_join_sentences_adds_missing_periods() -> None:
    assert join_sentences("it is so", "Do this") == "it is so. Do this"
    assert join_sentences("It is so. ", "Why?", "Do this.") == "It is so. Why? Do this."


def test_socket_error_suggests_a_higher_file_limit() -> None:
    message = describe_socket_error(zmq.ZMQError(errno.EMFILE))
    assert message.startswith("cannot open a socket (Too many open files)")
    assert message.endswith("raise the limit with `ulimit -n`")


def test_posix_feature_suggests_wsl_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platforms, "IS_WINDOWS", True)
    with pytest.raises(Misconfigured, match="`dkv local` is not supported on Windows; use WSL"):
        platforms.require_posix("`dkv local`")
