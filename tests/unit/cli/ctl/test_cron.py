"""`dkvctl cron` reports a mistake at once, instead of when the first run is due."""

import shlex

import pytest
from click.testing import CliRunner

from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit


@pytest.mark.posix("runs a command")
@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        ("'61 * * * *' -- true", Exit.USAGE, "is invalid"),
        ("'* * * * * */30' -- true", Exit.USAGE, "`--seconds-first`"),
        ("'0 2 * * *' --seconds-first -- true", Exit.USAGE, "does not have six fields"),
        ("'0 2 * * *' --timezone Mars -- true", Exit.USAGE, "time zone 'Mars' not found"),
        ("'0 2 * * *' --grace 5s -- true", Exit.USAGE, "a third of the TTL"),
        ("'0 2 * * *' -- ./missing", Exit.COMMAND_NOT_FOUND, "command not found"),
        ("'0 2 * * *'", Exit.USAGE, "COMMAND is missing"),
        ("0 2 * * * -- true", Exit.USAGE, "EXPRESSION in quotes"),
    ],
)
def test_mistake_is_reported_without_a_cluster(
    monkeypatch: pytest.MonkeyPatch, arguments: str, code: Exit, message: str
) -> None:
    monkeypatch.setattr("dkv_services.supervisor.on_schedule.receive_signals", lambda *_: None)
    line = f"--endpoint 127.0.0.1:1 --insecure cron job {arguments}"
    result = CliRunner().invoke(cli, shlex.split(line), catch_exceptions=False)
    assert result.exit_code == code
    assert message in result.stderr
