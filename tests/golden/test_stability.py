"""The public API matches the golden files, as docs/stability.md guarantees."""

from pathlib import Path

import click
import pytest

from tests.golden.golden_files import filter_stable, read_golden
from tests.golden.json_fields import UNRECORDED_COMMANDS, describe_json_fields
from tests.golden.public_api import GENERATORS
from tests.support.project.cli_commands import COMMANDS

REMOVAL_MESSAGE = "these parts of the stable API (docs/stability.md) were removed or changed"
ADDITION_MESSAGE = "these additions will become stable API. Review them, then run `make regenerate`"


def assert_matches_golden(name: str, actual: set[str]) -> None:
    expected = read_golden(name)
    missing = sorted(expected - actual)
    new = sorted(actual - expected)
    assert not missing, "\n".join((f"{name}: {REMOVAL_MESSAGE}:", *missing))
    assert not new, "\n".join((f"{name}: {ADDITION_MESSAGE}:", *new))


@pytest.mark.parametrize("name", GENERATORS)
def test_public_api_matches_golden_file(name: str) -> None:
    assert_matches_golden(name, filter_stable(GENERATORS[name]()))


def test_every_command_has_recorded_json_fields_or_a_reason() -> None:
    commands = filter_stable(
        name.removeprefix("dkvctl ")
        for name, command in COMMANDS.items()
        if name.startswith("dkvctl ") and not isinstance(command, click.Group)
    )
    lines = read_golden("json_fields")
    unrecorded = {
        name for name in commands if not any(line.startswith(f"{name} ") for line in lines)
    }
    assert unrecorded == set(UNRECORDED_COMMANDS), "update the tables in json_fields.py"


@pytest.mark.ci
def test_json_output_keeps_its_fields(tmp_path: Path) -> None:
    assert_matches_golden("json_fields", filter_stable(describe_json_fields(tmp_path)))
