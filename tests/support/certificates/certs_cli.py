"""Run `dkvctl certs` in-process, and parse its output."""

import re
from base64 import b64decode
from pathlib import Path
from typing import NamedTuple

from click.testing import CliRunner

from dkv._security.certificate import Certificate
from dkv._security.trust_file import load_trust
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit

_SECRET_YAML = re.compile(
    r'---\napiVersion: v1\nkind: Secret\nmetadata:\n  name: "(.+)"\n(?:  .+\n)+type: \S+\n'
    r"data:\n((?:  \S+: \S+\n)+)"
)


class CommandResult(NamedTuple):
    code: int
    stdout: str
    stderr: str


class CertsCli:
    """Runs `dkvctl certs` subcommands on one CA directory."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def run(self, subcommand: str, *args: str, stdin: str = "") -> CommandResult:
        dir_option = [] if subcommand in ("show", "verify") else [f"--dir={self.path}"]
        result = CliRunner().invoke(cli, ["certs", subcommand, *args, *dir_option], input=stdin)
        assert result.exception is None or isinstance(result.exception, SystemExit)
        return CommandResult(result.exit_code, result.stdout, result.stderr)

    def run_ok(self, subcommand: str, *args: str) -> None:
        """Run a subcommand and assert that it succeeds."""
        result = self.run(subcommand, *args)
        assert result.code == Exit.OK, result.stderr

    def file(self, name: str) -> str:
        return str(self.path / name)

    def read_files(self) -> dict[str, bytes]:
        return {
            path.name: path.read_bytes()
            for path in self.path.iterdir()
            if path.is_file() and path.name != ".lock"
        }

    def servers(self) -> tuple[Certificate, ...]:
        """Return the pins in the trust file, newest first."""
        return load_trust(self.path / "trust").server_certificates


def parse_secrets(result: CommandResult) -> dict[str, dict[str, bytes]]:
    """Return the files of each Kubernetes Secret, asserting that stdout contains nothing else."""
    assert (result.code, _SECRET_YAML.sub("", result.stdout)) == (Exit.OK, ""), result.stderr
    return {
        name: {file: b64decode(text) for file, text in re.findall(r"  (\S+): (\S+)", data)}
        for name, data in _SECRET_YAML.findall(result.stdout)
    }
