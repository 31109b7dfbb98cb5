"""`dkvctl dashboard` as a process: its port, its link and its end."""

import os
import subprocess
import sys
import time
from types import TracebackType

from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports

WAIT_TIMEOUT_S = 60.0


class Dashboard:
    """The dashboard of a running cluster. It connects as the client `who`."""

    def __init__(
        self, cluster: Cluster, *options: str, who: str = "admin", port: int = 0, secret: str = ""
    ) -> None:
        self.port = port or free_ports(1)[0]
        credentials = [f"--{name}={path}" for name, path in cluster.client_options(who).items()]
        named = [f"--endpoint={address}" for address in cluster.endpoints()]
        own = ["dashboard", f"--listen=127.0.0.1:{self.port}", *options]
        environment = {k: v for k, v in os.environ.items() if not k.startswith("DKV")}
        if secret:
            environment["DKVCTL_DASHBOARD_SECRET"] = secret
        self.lines_file = cluster.directory / f"dashboard-{self.port}.out"
        with self.lines_file.open("ab") as lines:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "dkv_cli.ctl.main", *named, *credentials, *own],
                stdin=subprocess.DEVNULL,
                stdout=lines,
                stderr=lines,
                env=environment,
            )
        self.link = self._printed_link()

    def __enter__(self) -> "Dashboard":
        return self

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        self.kill()

    @property
    def lines(self) -> str:
        return self.lines_file.read_text()

    def _printed_link(self) -> str:
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        while time.monotonic() < give_up:
            for line in self.lines.splitlines():
                if line.startswith("http://"):
                    return line
            assert self.process.poll() is None, self.lines
            time.sleep(0.02)
        raise AssertionError(f"no link within {WAIT_TIMEOUT_S:.0f} s: {self.lines}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(WAIT_TIMEOUT_S)
