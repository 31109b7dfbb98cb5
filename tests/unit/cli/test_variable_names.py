"""A misspelt variable stops `dkv` and `dkvctl`, and any other variable is harmless."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from dkv._errors import Misconfigured
from dkv._input.variable_names import DKV_SETTINGS, DKVCTL_SETTINGS, PATH_SETTINGS, check_spelling
from dkv_cli.ctl.main import cli
from dkv_cli.entry_point import CheckedCommand, LazyCommand
from dkv_cli.node.main import dkv
from tests.support.external.git import needs_git

ROOT = Path(__file__).parents[3]


def walk(command: click.Command) -> Iterator[click.Command]:
    command = command.load() if isinstance(command, LazyCommand) else command
    yield command
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            yield from walk(subcommand)


def check(*names: str) -> None:
    for settings in (DKV_SETTINGS, DKVCTL_SETTINGS):
        check_spelling(settings, variables=dict.fromkeys(names, "x"))


def run(program: click.Command, args: str, **variables: str) -> str:
    result = CliRunner().invoke(program, args, env=variables, prog_name="program")
    return result.output + str(result.exception or "")


@pytest.mark.parametrize(
    ("name", "setting"),
    [
        ("DKV_BACKUP_RECIPIENTS", "DKV_BACKUP_RECIPIENT"),
        ("DKV_BACKUP_RETENSION", "DKV_BACKUP_RETENTION"),
        ("DKV_INITAL_CLUSTER_STATE", "DKV_INITIAL_CLUSTER_STATE"),
        ("DKV_QOUTA", "DKV_QUOTA"),
        ("DVK_QUOTA", "DKV_QUOTA"),
        ("DKV_DATADIR", "DKV_DATA_DIR"),
        ("dkv_data-dirs", "DKV_DATA_DIR"),
        ("DKV_CTL_BUNDLE", "DKVCTL_BUNDLE"),
        ("dkvctl_cert", "DKVCTL_CERT"),
        ("DKVCTL_BACKUP_RECIPIENT", "DKV_BACKUP_RECIPIENT"),
        ("DKVCTL_BUNDLE_FILE", "DKVCTL_BUNDLE"),
        ("DKVCTL_BUNDLE_PATH", "DKVCTL_BUNDLE"),
        ("DKV_ETCD_KEYFILE", "DKV_ETCD_KEY"),
        ("DKV_BACKUP_IDENTITY_FILES", "DKV_BACKUP_IDENTITY"),
    ],
)
def test_one_slip_from_an_unset_setting_is_refused(name: str, setting: str) -> None:
    message = f"{name} is not a setting; rename it to {setting}, or unset it"
    with pytest.raises(Misconfigured, match=message):
        check(name)
    settings = (*DKV_SETTINGS, *DKVCTL_SETTINGS)
    with pytest.raises(Misconfigured, match=message):  # Compose passes an unset setting like this.
        check_spelling(settings, variables={name: "x", setting: ""})
    check_spelling(settings, variables={name: "x", setting: "y"})
    check_spelling(settings, variables={name: ""})


@pytest.mark.parametrize("settings", [DKV_SETTINGS, DKVCTL_SETTINGS])
def test_every_setting_with_file_after_it_is_refused(settings: tuple[str, ...]) -> None:
    for setting in settings:
        check(setting)
        with pytest.raises(Misconfigured, match=f"^.* {setting}_FILE is not a setting; "):
            check_spelling(settings, variables={f"{setting}_FILE": "x"})


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("DKVCTL_PASSPHRASE_FILE", "set DKVCTL_PASSPHRASE to the value itself .* name$"),
        ("DKV_BACKUP_RECIPIENTS_FILE", "set DKV_BACKUP_RECIPIENT to .*, or pass --recipients-file"),
        ("DKV_BACKUP_RECIPIENTS_PATH", "set DKV_BACKUP_RECIPIENT to .*, or pass --recipients-file"),
    ],
)
def test_file_is_not_advised_as_a_value(name: str, advice: str) -> None:
    with pytest.raises(Misconfigured, match=advice):
        check(name)


def test_script_may_pass_its_own_file_variable_on() -> None:
    variables = {"DKVCTL_PASSPHRASE_FILE": "x", "DKVCTL_PASSPHRASE": "y"}
    check_spelling(DKVCTL_SETTINGS, variables=variables)
    output = run(cli, "backup run b --recipients-file x.pub", DKV_BACKUP_RECIPIENTS_FILE="x.pub")
    assert "x.pub" in output


def test_variables_of_kubernetes_and_other_programs_are_harmless() -> None:
    # A service may be named like any beginning of a setting.
    services = {
        name[:length] for name in (*DKV_SETTINGS, *DKVCTL_SETTINGS) for length in range(3, 20)
    }
    links = ("PORT", "SERVICE_HOST", "SERVICE_PORT", "PORT_3000_TCP")
    check(*(f"{service}_{link}" for service in services for link in links))
    check("DEV_HOST", "KV_NAME", "DB_HOST", "DKV_TIMEOUT", "DKV_BUNDLE", "_DKVCTL_COMPLETE")
    check("AKV_NAME", "DAV_HOST", "DKV_PATH", "DKV_HOST_PATH")


@pytest.mark.ci
@needs_git
def test_every_variable_in_the_repository_is_harmless() -> None:
    """Tests and prose are left out, because they show misspellings."""
    command = ["git", "grep", "-ohE", r"DKV(CTL)?_[A-Z0-9_]*[A-Z0-9]\b", ":!tests/unit", ":!*.md"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if found.returncode:
        pytest.skip("needs a git checkout")
    for name in set(found.stdout.split()):
        check(name)


@pytest.mark.parametrize(("program", "settings"), [(dkv, DKV_SETTINGS), (cli, DKVCTL_SETTINGS)])
def test_every_command_and_variable_is_covered(
    program: click.Command, settings: tuple[str, ...]
) -> None:
    commands = [*walk(program)]
    assert all(isinstance(command, CheckedCommand | click.Group) for command in commands)
    variables = {param.envvar for command in commands for param in command.params if param.envvar}
    if program is dkv:
        variables |= {f"DKV_{param.name}".upper() for param in dkv.params} - {"DKV_VERSION"}
    assert variables <= set(settings)
    for command in commands:
        for param in command.params:
            name = param.envvar or (f"DKV_{param.name}".upper() if command is dkv else None)
            if name:
                assert (name in PATH_SETTINGS) == (param.type.name in ("file", "directory")), name


@pytest.mark.parametrize(
    ("program", "args", "name"),
    [
        (dkv, "", "DKV_CERT"),
        (dkv, "inspect missing", "DKV_DATADIR"),
        (dkv, "restore missing", "DKV_NAEM"),
        (dkv, "", "DKV_INITIAL_CLUSTER_TOKEN_FILE"),
        (cli, "backup run", "DKV_BACKUP_URI"),
        (cli, "backup run b", "DKV_BACKUP_RECIPIENTS_FILE"),
        (cli, "certs show missing", "DKVCTL_CERT_DIR"),
        (cli, "context list", "DKVCTL_ENDPOINTS"),
    ],
)
def test_commands_stop_but_show_their_help(program: click.Command, args: str, name: str) -> None:
    assert re.search(f"{name} is not a setting", run(program, args, **{name: "x"}))
    assert "Options" in run(program, f"{args} --help", **{name: "x"}).title()


def test_completion_ignores_misspelt_variables() -> None:
    assert "_DKVCTL_COMPLETE" in run(cli, "completion bash", DKVCTL_ENDPOINTS="x")
    variables = {"_PROGRAM_COMPLETE": "bash_complete", "COMP_WORDS": "p comp", "COMP_CWORD": "1"}
    assert "plain,compact" in run(cli, "", DKVCTL_ENDPOINTS="x", **variables)


@pytest.mark.parametrize("args", ["--endpoint a:1 get k", "get k --endpoint a:1"])
def test_option_on_the_command_line_counts_as_set(args: str) -> None:
    assert "missing client credentials" in run(cli, args, DKVCTL_ENDPOINTS="a:1")


@pytest.mark.posix("runs the node's command")
@pytest.mark.parametrize("name", ["DKV_NAME", "DKV_DATA_DIR", "DKV_INITIAL_CLUSTER"])
def test_empty_variable_does_not_start_another_node(name: str) -> None:
    assert f"{name} is empty" in run(dkv, "--quota 1GiB", **{name: ""})
    option = name.removeprefix("DKV_").lower().replace("_", "-")
    assert "requires certificates" in run(dkv, f"--{option} n1", DKV_HOST="", **{name: ""})
    assert "empty" in run(dkv, f"--{option}=")
