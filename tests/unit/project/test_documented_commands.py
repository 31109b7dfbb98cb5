"""Checks that the `dkv` and `dkvctl` commands and options in Markdown and Compose files exist."""

import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from dkv_cli.ctl.main import cli as dkvctl
from dkv_cli.entry_point import LazyCommand
from dkv_cli.node.main import dkv
from tests.support.project.markdown import ROOT, find_documents, parse

PROGRAMS = {"dkv": dkv, "dkvctl": dkvctl}
# "dkv" is also the name of a user, a directory and a Helm release, so its position matters.
COMMAND = re.compile(
    r"(?:(?:^|[$|&;(]|bin/) *(?=dkv )|\b(?=dkvctl ))(dkv(?:ctl)? [^\n|&;#)`]*)", re.MULTILINE
)
NOT_COMMANDS = (
    "dkvctl exists",  # CONTRIBUTING.md shows how to add these two.
    "dkvctl list --truncate",
    "dkv certificate 2",  # These two are string constants in the protocol.
    "dkv authority 1",
)
QUOTED = re.compile(r"""'[^']*'|"[^"]*\"""")


def find_commands(path: Path) -> Iterator[str]:
    """Yield the command lines in a page's code blocks and inline code."""
    for token in parse(path):
        for piece in token.children or [token]:
            if piece.type in ("code_inline", "code_block") or piece.info in ("sh", "console"):
                yield from COMMAND.findall(piece.content.replace("\\\n", " "))


def find_unknown_word(line: str) -> str | None:
    """Return the first subcommand or option that does not exist. Values are not checked."""
    words = iter(QUOTED.sub("VALUE", line).split())
    command = PROGRAMS[next(words)]
    for word in words:
        context = click.Context(command)
        if word == "--":
            break
        if re.match(r"--?[a-z]", word):
            options = {
                name: option
                for option in command.get_params(context)
                for name in option.opts + option.secondary_opts
            }
            option = options.get(word.partition("=")[0])
            if option is None:
                return word
            if not option.is_flag and "=" not in word:
                next(words, None)
        elif isinstance(command, click.Group) and word.islower():
            command = command.get_command(context, word)
            if command is None:
                return word
            if isinstance(command, LazyCommand):
                command = command.load()
    return None


@pytest.mark.ci
def test_documented_commands_and_options_exist() -> None:
    # The changelog also names what was removed.
    pages = [path for path in find_documents() if path.name != "CHANGELOG.md"]
    commands = [(path, line) for path in pages for line in find_commands(path)]
    assert {line.split()[0] for _, line in commands} == set(PROGRAMS)
    problems = [
        f"{path.relative_to(ROOT)}: unknown {word} in `{line}`"
        for path, line in commands
        if not line.startswith(NOT_COMMANDS) and (word := find_unknown_word(line))
    ]
    assert not problems, "\n".join(problems)


def test_commands_of_compose_services_exist() -> None:
    """`docker compose up --detach` succeeds even if a one-off service fails."""
    files = [*ROOT.glob("compose/*.yaml"), *ROOT.glob("examples/*/compose.yaml")]
    text = "".join(file.read_text() for file in files).replace(",", "")
    commands = re.findall(r"command: \[?(dkvctl [^\]\n]+)", text)
    assert commands
    assert [line for line in commands if find_unknown_word(line)] == []


@pytest.mark.parametrize(
    ("text", "unknown"),
    [
        ("Run `dkvctl --certs certs member evict n1`.", "evict"),
        ("Run `dkvctl lock a -- ls --all`.", None),
        ("```sh\ncat a | dkv restore - \\\n    --log-level 1\n```", "--log-level"),
        ("```console\n$ kubectl exec a -- dkvctl health --cluster\n```", "--cluster"),
    ],
)
def test_checker_detects_unknown_words(tmp_path: Path, text: str, unknown: str | None) -> None:
    page = tmp_path / "page.md"
    page.write_text(text)
    assert [find_unknown_word(line) for line in find_commands(page)] == [unknown]
