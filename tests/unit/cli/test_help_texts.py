"""Every `--help` text of `dkv` and `dkvctl` is self-contained."""

import re
from collections import Counter

import click
import pytest

from tests.support.project.cli_commands import COMMANDS

# Help must refer to other options by name, because readers search it and the order may change.
POSITIONAL_REFERENCE = r"\b(above|below|the (next|previous|following))\b"
# A text that starts with one of these words depends on the help of another option.
DANGLING_REFERENCE = r"(As|It|Its|See|The same|Their|They)\b"
MIN_WORDS = 3


def _get_option_help(command: click.Command) -> dict[str, str]:
    """Return the help text of each visible option, without its default value."""
    options = [p for p in command.params if isinstance(p, click.Option) and not p.hidden]
    return {p.opts[-1]: (p.help or "").partition("  [default")[0] for p in options}


def _find_problems(text: str) -> list[str]:
    """Return the style rules that an option's help text violates."""
    rules = {
        "too short": len(text.split()) < MIN_WORDS,
        "not a sentence": not re.fullmatch(r"[A-Za-z].*\.", text, re.DOTALL),
        "refers to an option by position": re.search(POSITIONAL_REFERENCE, text) is not None,
        "depends on another help text": re.match(DANGLING_REFERENCE, text) is not None,
    }
    return [problem for problem, is_broken in rules.items() if is_broken]


def test_all_commands_are_found() -> None:
    assert len(COMMANDS) > 50
    assert {"dkv restore", "dkvctl member add", "dkvctl completion"} <= COMMANDS.keys()


def test_every_node_option_is_in_one_section() -> None:
    dkv = COMMANDS["dkv"]
    _, _, sections = dkv.get_help(click.Context(dkv)).partition("Common options:")
    listed = re.findall(r"^  (--[\w-]+)", sections, re.MULTILINE)
    assert sorted(listed) == sorted([*_get_option_help(dkv), "--help"])


@pytest.mark.ci
@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_has_self_contained_help(name: str) -> None:
    options = _get_option_help(COMMANDS[name])
    assert {
        option: problems for option, text in options.items() if (problems := _find_problems(text))
    } == {}
    assert [text for text, count in Counter(options.values()).items() if count > 1] == []


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_self_contained_help(name: str) -> None:
    text = COMMANDS[name].help or ""
    assert len(text.split()) >= MIN_WORDS
    assert re.search(POSITIONAL_REFERENCE, text) is None


@pytest.mark.parametrize("width", [50, 80])
@pytest.mark.parametrize(
    "name", [name for name, command in COMMANDS.items() if isinstance(command, click.Group)]
)
def test_command_summaries_are_not_truncated(name: str, width: int) -> None:
    group = COMMANDS[name]
    # Ignore whitespace, because lines may wrap at spaces and after hyphens.
    listing = "".join(group.get_help(click.Context(group, terminal_width=width)).split())
    for command in group.commands.values():
        summary = command.short_help or command.help.partition("\n\n")[0]
        assert command.hidden or "".join(summary.split()) in listing, summary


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
def test_bad_help_text_is_detected(text: str) -> None:
    assert _find_problems(text)
