"""Error messages that are joined from several parts are punctuated correctly."""

import re
from typing import get_args

import pytest

from dkv.errors import RULES, Applied, Code, request_error
from dkv.formatting.text import join_sentences
from dkv_cli.exit_codes import to_command_error


@pytest.mark.parametrize("code", RULES)
@pytest.mark.parametrize(
    "words", ["no answer came", "The leader has changed; try again.", "Which one?"]
)
def test_every_refusal_ends_in_whole_sentences(code: Code, words: str) -> None:
    """Both in the client's words and in the node's."""
    for applied in get_args(Applied):
        said = to_command_error(request_error(code, words, applied)).message
        assert not re.search(r"[.,;:?!]{2}|came [A-Z]", said)
        assert all(re.match(r"[A-Za-z`]", part) for part in re.split(r"(?<=[.?!]) ", said))


def test_the_advice_of_each_error_code_is_a_sentence() -> None:
    assert [code for code, rule in RULES.items() if not rule.message.endswith(".")] == []


def test_parts_are_joined_as_sentences() -> None:
    assert join_sentences("it is so", "Do this") == "it is so. Do this"
    assert join_sentences("It is so. ", "Why?", "Do this.") == "It is so. Why? Do this."
