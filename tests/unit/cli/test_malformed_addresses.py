"""Every option that takes an address rejects a malformed one, and explains what is wrong."""

import click
import pytest
from click.testing import CliRunner

from dkv_cli.ctl.main import cli
from dkv_cli.node.main import dkv

MALFORMED_ADDRESS = "$HOST:2380"


@pytest.mark.parametrize(
    ("program", "args"),
    [
        (dkv, ["--listen-peer-address", MALFORMED_ADDRESS]),
        (dkv, ["--initial-cluster", f"n1={MALFORMED_ADDRESS}"]),
        (dkv, ["--advertise-nodes", f"n1={MALFORMED_ADDRESS}"]),
        (dkv, ["--metrics-address", MALFORMED_ADDRESS]),
        (cli, ["--endpoint", MALFORMED_ADDRESS, "get", "k"]),
        (cli, ["member", "add", "n2", MALFORMED_ADDRESS]),
        (cli, ["member", "update", "n2", "--client-address", MALFORMED_ADDRESS]),
        (cli, ["member", "replace", "n2", "n3", "--peer-address", MALFORMED_ADDRESS]),
        (cli, ["dashboard", "--listen", MALFORMED_ADDRESS]),
    ],
)
def test_error_points_at_invalid_character(program: click.Command, args: list[str]) -> None:
    result = CliRunner().invoke(program, ["--insecure", *args])
    output = str(result.exception) + result.output
    assert "'$' at position 1; check for a variable" in output


def test_environment_variables_are_validated_like_options() -> None:
    variables = {"DKV_INSECURE": "1", "DKV_METRICS_ADDRESS": "$HOST:3000"}
    result = CliRunner().invoke(dkv, env=variables)
    assert "--metrics-address '$HOST:3000': invalid character '$'" in str(result.exception)
