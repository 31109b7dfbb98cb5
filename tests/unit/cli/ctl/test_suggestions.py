"""The spellings of other stores are refused, and the advice names something that exists."""

from itertools import takewhile

import pytest
from click.testing import CliRunner

from dkv_cli.ctl.main import cli
from dkv_cli.ctl.suggestions import EQUIVALENTS
from dkv_cli.exit_codes import Exit
from tests.unit.cli.test_help_texts import COMMANDS


def _refusal(line: str) -> str:
    result = CliRunner().invoke(cli, line.split(), catch_exceptions=False)
    assert result.exit_code == Exit.USAGE
    return result.stderr


def _options(command: str) -> set[str]:
    return {"--help"} | {name for param in COMMANDS[command].params for name in param.opts}


@pytest.mark.parametrize(("spelling", "ours"), EQUIVALENTS.items())
def test_a_spelling_is_foreign_and_its_advice_is_not(spelling: str, ours: str) -> None:
    said = _refusal(spelling)
    assert "No such " in said
    assert said.endswith(f"Instead of `{spelling}`, use: {ours}\n")
    command = " ".join(takewhile(str.isalpha, takewhile(str.islower, ours.split())))
    options = {word for word in ours.split() if word.startswith("-")}
    assert options <= _options(command or "dkvctl get")
    if spelling.startswith("-"):
        assert [name for name in COMMANDS if spelling in _options(name)] == []


@pytest.mark.parametrize(
    ("line", "ours"),
    [
        ("--endpoints=a:2379 get k", "--endpoint HOST:PORT"),
        ("--insecure get config/ --prefix", "dkvctl list PREFIX"),
        ("get k --rev=4", "--revision N"),
        ("del k", "dkvctl delete KEY"),
        ("del k --prefix", "dkvctl delete PREFIX --prefix"),
        ("list --prefix config/", "dkvctl list PREFIX"),
        ("kv put get v", "dkvctl put KEY VALUE"),
        ("member-leave n3", "dkvctl member remove NAME"),
    ],
)
def test_a_spelling_is_found_among_other_words(line: str, ours: str) -> None:
    assert _refusal(line).endswith(f"use: {ours}\n")


@pytest.mark.parametrize("line", ["put del", "put -- --rev", "--typo ls", "nonsense"])
def test_a_key_is_no_spelling(line: str) -> None:
    assert "Instead of" not in _refusal(line)
