"""Runs `dkvctl` inside the test process, for tests of permissions and revocation."""

import json
import shlex
from typing import Any

from click.testing import CliRunner, Result

from dkv._security.certificate import CLIENT_ROLES, Certificate
from dkv._security.identity import load_certificate
from dkv._security.trust_file import load_trust
from dkv_cli.ctl.main import cli
from tests.support.processes.cluster import Cluster


class InProcessCtl:
    """Runs command lines that may contain the placeholders NAME and DIR.

    Attributes:
        name: The principal under test, which replaces NAME.
        certs: The directory of the certificate authority, which replaces DIR.
        credentials_dir: The directory with the certificate and key that `dkvctl` connects with.
    """

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self.name = name
        self.certs = cluster.directory / "certs"
        self.credentials_dir = self.certs

    def run(self, line: str, code: int = 0, principal: str = "admin", endpoint: str = "") -> Result:
        """Run a command as `principal`, and check that it exits with `code`."""
        options = [
            f"--{option}={self.credentials_dir / path.name}"
            for option, path in self._cluster.client_options(principal).items()
        ]
        options += [
            f"--endpoint={endpoint or ','.join(self._cluster.endpoints())}",
            "--timeout=20s",
        ]
        args = shlex.split(line.replace("NAME", self.name).replace("DIR", str(self.certs)))
        result = CliRunner().invoke(cli, [*options, *args], catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    def output(self, line: str, code: int = 0, principal: str = "admin") -> str:
        """Like `run`, but return the output, with `name` replaced by its placeholder."""
        return self.run(line, code, principal).output.replace(self.name, "NAME")

    def json(self, line: str, code: int = 0) -> Any:
        return json.loads(self.run(f"-o json {line}", code).stdout)

    def certificate(self) -> Certificate:
        """Load the current certificate of the principal under test."""
        path = self.certs / f"{self.name}.cert"
        trust = load_trust(self.certs / "trust")
        return load_certificate(path, trust, None, CLIENT_ROLES)
