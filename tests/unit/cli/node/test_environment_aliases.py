"""The subcommands of `dkv` accept the environment variables of version 0.4.

Click derives a variable's name from the Python parameter, so renaming a parameter needs an alias.
"""

import click
import pytest
from click.testing import CliRunner

from dkv_cli.node.main import dkv


@pytest.mark.parametrize(
    ("command_line", "variable", "parameter", "value"),
    [
        # FORM, FOLDER and MADE are the names that these parameters had in version 0.4.
        ("inspect data", "DKV_INSPECT_FORM", "output_format", "json"),
        ("local", "DKV_LOCAL_FOLDER", "directory", "cluster"),
        ("recover data", "DKV_RECOVER_MADE", "new_directory", "recovered"),
    ],
)
def test_hidden_alias_sets_option(
    monkeypatch: pytest.MonkeyPatch, command_line: str, variable: str, parameter: str, value: str
) -> None:
    monkeypatch.setenv(variable, value)
    name, *args = command_line.split()
    parent = click.Context(dkv, **dkv.context_settings)
    context = dkv.commands[name].make_context(name, args, parent=parent)
    assert str(context.params[parameter]) == value
    assert variable not in context.get_help()


@pytest.mark.parametrize("variable", ["DKV_INSPECT_FORM", "DKV_INSPECT_OUTPUT_FORMAT"])
def test_error_names_the_variable_that_is_set(variable: str) -> None:
    result = CliRunner().invoke(dkv, ["inspect", "data"], env={variable: "yaml"})
    assert result.exit_code == 2
    assert f"set by the environment variable {variable}" in result.stderr
