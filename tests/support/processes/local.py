"""Running `dkv local`, the three-node development cluster, from a test.

A context is a saved set of connection settings for dkvctl, as in kubectl.
"""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import IO

from tests.support.processes.ports import free_ports
from tests.support.processes.terminal import Terminal
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

# Node settings that a user may have left in the environment. `dkv local` must ignore them.
_STRAY_VARIABLES = {
    "DKV_INSECURE": "1",
    "DKV_ADVERTISE_NODES": "n1=10.0.0.1:3000",
    "DKV_ELECTION_TIMEOUT_MS": "50",
}


class Local:
    """A `dkv local` process with its own working directory, ports and saved contexts."""

    def __init__(self, directory: Path, *, etcd: bool = False) -> None:
        self.directory = directory
        self.environment = os.environ | {"XDG_CONFIG_HOME": str(directory / "config")}
        # The three nodes use consecutive ports. As with the defaults (2379 and 2380), the peer
        # ports directly follow the first etcd port.
        ports = free_ports(9)
        self.etcd_port = ports[0] if etcd else 0
        self.peer_port = ports[1]
        self.ports = [
            f"--peer-port={self.peer_port}",
            f"--client-port={ports[6]}",
            f"--etcd-port={self.etcd_port}",
        ]
        self.process: subprocess.Popen[bytes] | None = None
        self._output_path = directory / "local.out"

    @property
    def output(self) -> str:
        """Everything that the process has printed since the last `start`."""
        return self._output_path.read_text()

    def start(self, *options: str) -> None:
        """Start the cluster, and wait until it is up."""
        with self._output_path.open("wb") as output:
            self.process = self.launch(output, *options)
        self.wait_for("Press Ctrl-C to stop")

    def launch(self, output: IO[bytes], *options: str) -> subprocess.Popen[bytes]:
        """Start a process that writes to `output`. The caller must stop it."""
        command = [sys.executable, "-m", "dkv_cli.node.main", "local", *self.ports, *options]
        environment = _STRAY_VARIABLES | self.environment
        return subprocess.Popen(
            command, stdout=output, stderr=output, cwd=self.directory, env=environment
        )

    def wait_for(self, text: str) -> None:
        """Wait until the output contains `text`."""
        try:
            wait_until(lambda: text in self.output, text, timeout_s=2 * WAIT_TIMEOUT_S)
        except AssertionError as error:
            error.add_note(self.output)
            for log in sorted(self.directory.glob("*/logs/*.log")):
                error.add_note(log.read_text())
            raise

    def stop(self) -> int:
        """Send SIGINT, and return the exit code."""
        assert self.process is not None
        self.process.send_signal(signal.SIGINT)
        code = self.process.wait(2 * WAIT_TIMEOUT_S)
        self.process = None
        return code

    def ctl(self, *args: str) -> subprocess.CompletedProcess[str]:
        """Run `dkvctl` with the context that `dkv local` saved."""
        return subprocess.run(
            [sys.executable, "-m", "dkv_cli.ctl.main", *args],
            cwd=self.directory,
            env=self.environment,
            capture_output=True,
            text=True,
            check=False,
        )

    def terminal(self, page: str) -> Terminal:
        """Return a terminal that runs the commands of a documentation page."""
        return Terminal(page, self.directory, self.environment)

    def pids(self) -> dict[str, int]:
        """Return the process id of each node, as printed at startup."""
        matches = re.findall(r"^  (n\d)  .*pid (\d+)$", self.output, re.MULTILINE)
        return {name: int(pid) for name, pid in matches}
