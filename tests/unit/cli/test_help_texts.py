"""Every `--help` text of `dkv` and `dkvctl` can be understood where it stands."""

import re
from collections import Counter

import click
import pytest

from dkv_cli.ctl.main import cli
from dkv_cli.node.main import dkv
from tests.golden.public_api import commands

# Another option may be named, but not by its place: readers search a help text, and order changes.
BY_PLACE = r"\b(above|below|the (next|previous|following))\b"
ABOUT_ANOTHER = r"(As|It|Its|See|The same|Their|They)\b"  # the subject was in another text
WORDS_MIN = 3


COMMANDS = dict((*commands("dkv", dkv), *commands("dkvctl", cli)))


def _options(command: click.Command) -> dict[str, str]:
    """The help of each option that is shown, without its default."""
    found = [p for p in command.params if isinstance(p, click.Option) and not p.hidden]
    return {p.opts[-1]: (p.help or "").partition("  [default")[0] for p in found}


def _flaws(text: str) -> list[str]:
    """What is wrong with the help of an option."""
    rules = {
        "it says too little": len(text.split()) < WORDS_MIN,
        "it is not a sentence": not re.fullmatch(r"[A-Za-z].*\.", text, re.DOTALL),
        "it refers to another place": re.search(BY_PLACE, text) is not None,
        "its subject is in another text": re.match(ABOUT_ANOTHER, text) is not None,
    }
    return [words for words, is_broken in rules.items() if is_broken]


def test_all_commands_are_found() -> None:
    assert len(COMMANDS) > 50
    assert {"dkv restore", "dkvctl member add", "dkvctl completion"} <= COMMANDS.keys()


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_says_what_it_does(name: str) -> None:
    options = _options(COMMANDS[name])
    assert {option: flaws for option, text in options.items() if (flaws := _flaws(text))} == {}
    assert [text for text, count in Counter(options.values()).items() if count > 1] == []


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_says_what_it_does(name: str) -> None:
    text = COMMANDS[name].help or ""
    assert len(text.split()) >= WORDS_MIN
    assert re.search(BY_PLACE, text) is None


@pytest.mark.parametrize(
    "text",
    [
        "",
        "For clients.",
        "Its key, for clients.",
        "See above; as 90s, 10m, 1h, 7d.",
        "History is deleted when it is older than the next.",
        "How many there are",
    ],
)
def test_a_text_that_cannot_stand_alone_is_found(text: str) -> None:
    assert _flaws(text)
