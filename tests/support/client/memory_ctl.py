"""Runs `dkvctl` in this process against an in-memory cluster."""

import json
import os
import shlex
from typing import Any

from click.testing import CliRunner, Result

from dkv.testing import MemoryCluster
from dkv_cli.ctl.main import cli


class Ctl:
    """Runs `dkvctl` in this process against an in-memory cluster, and checks its exit code."""

    def __init__(self, cluster: MemoryCluster) -> None:
        self.cluster = cluster
        self.kv = cluster.client(timeout=30)

    def run(self, line: str, code: int = 0, stdin: bytes = b"") -> Result:
        line = line.replace(os.sep, "/")  # shlex would drop the backslashes of a Windows path.
        args = shlex.split(f"--endpoint {self.cluster.endpoint} --insecure --timeout 30s {line}")
        result = CliRunner().invoke(cli, args, input=stdin, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    def lines(self, line: str, code: int = 0, stdin: bytes = b"") -> list[str]:
        return self.run(line, code, stdin).stdout.splitlines()

    def json(self, line: str, code: int = 0) -> Any:
        return json.loads(self.run(f"-o json {line}", code).stdout)

    def keys(self) -> dict[bytes, bytes | None]:
        return {item.key: item.value for item in self.kv.list("")}
