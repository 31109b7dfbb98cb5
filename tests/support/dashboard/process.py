"""Run `dkvctl dashboard` as a subprocess."""

import os
import subprocess
import sys
from types import TracebackType

from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

WAIT_TIMEOUT_S = 60.0


class Dashboard:
    """A dashboard process for a running cluster.

    Args:
        cluster: The cluster to display.
        *options: Additional command-line options.
        principal: The name of the client certificate to use.
        port: The HTTP port. Default: a free port.
        secret: The login secret. Default: a random secret.

    Attributes:
        link: The login link that the process printed.
    """

    def __init__(
        self,
        cluster: Cluster,
        *options: str,
        principal: str = "admin",
        port: int = 0,
        secret: str = "",
    ) -> None:
        self.port = port or free_ports(1)[0]
        credentials = (
            [f"--{name}={path}" for name, path in cluster.client_options(principal).items()]
            if cluster.secure
            else ["--insecure"]
        )
        endpoints = [f"--endpoint={address}" for address in cluster.endpoints()]
        subcommand = ["dashboard", f"--listen=127.0.0.1:{self.port}", *options]
        environment = dict(os.environ)
        if secret:
            environment["DKVCTL_DASHBOARD_SECRET"] = secret
        self.output_path = cluster.directory / f"dashboard-{self.port}.out"
        with self.output_path.open("ab") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "dkv_cli.ctl.main", *endpoints, *credentials, *subcommand],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environment,
            )
        self.link = wait_until(
            self._find_link, "the dashboard's login link", timeout_s=WAIT_TIMEOUT_S
        )

    def __enter__(self) -> Dashboard:
        return self

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        self.kill()

    @property
    def output(self) -> str:
        return self.output_path.read_text()

    def _find_link(self) -> str | None:
        assert self.process.poll() is None, self.output
        return next((line for line in self.output.splitlines() if line.startswith("http://")), None)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(WAIT_TIMEOUT_S)
