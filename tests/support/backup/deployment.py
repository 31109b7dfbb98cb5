"""Continuous backup as an operator sets it up: the real commands, a bucket and a key pair."""

import math
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from tests.support.backup.s3_server import BUCKET, S3Server
from tests.support.processes.cluster import Cluster, issue
from tests.support.processes.metrics import http_get
from tests.support.processes.ports import free_ports
from tests.support.processes.restore import restore_flags
from tests.support.processes.shell import Shell
from tests.support.waiting import wait_until

_PRINCIPAL = "backup-agent"
_CATCH_UP_TIMEOUT_S = 120.0


def connection_flags(cluster: Cluster, principal: str = "admin") -> list[str]:
    """Return the options with which `dkvctl` connects to a secured cluster."""
    files = [f"--{option}={path}" for option, path in cluster.client_options(principal).items()]
    return [f"--endpoint={','.join(cluster.endpoints())}", *files]


class EncryptedRepository:
    """A new repository with its own key pair, on an S3 server or else in `directory`.

    Attributes:
        url: The repository's URL.
        identity: The file with the private key.
        recipient: The public key.
        shell: Runs commands with the server's credentials.
    """

    def __init__(self, server: S3Server | None, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._server = server
        self.url = server.new_url() if server else str(directory / "repository")
        self.identity = directory / "backup.key"
        self.shell = Shell(directory)
        self.shell.environment |= server.environment if server else {}
        self.recipient = self.run("dkvctl", "backup", "keygen", str(self.identity)).strip()

    def run(self, program: str, *args: str) -> str:
        """Run a command that must succeed, however long it takes, and return its output."""
        with self.shell.start(program, *args) as process:
            try:
                stdout, stderr = process.communicate()
            finally:
                process.kill()
        assert process.returncode == 0, f"{program} {' '.join(args)} failed: {stderr.decode()}"
        return stdout.decode()

    def restore_command(self, cluster: Cluster, name: str, *options: str) -> list[str]:
        source = [self.url, f"--identity={self.identity}"]
        return ["dkv", "restore", *source, *restore_flags(cluster, name), *options]

    def restore(self, cluster: Cluster, name: str, *options: str) -> str:
        """Restore one member's data directory, and return the command's output."""
        return self.run(*self.restore_command(cluster, name, *options))

    @contextmanager
    def restored_node(self, directory: Path, *options: str) -> Iterator[Cluster]:
        """Restore and start a cluster of one node."""
        with Cluster(directory, size=1) as cluster:
            self.restore(cluster, "n1", *options)
            cluster.start()
            yield cluster

    def download(self) -> dict[str, bytes]:
        """Return the non-empty objects by name, without using dkv's code."""
        from obstore.store import S3Store

        assert self._server is not None
        store = S3Store(
            BUCKET,
            prefix=self.url.rpartition("/")[2],
            endpoint=self._server.endpoint,
            access_key_id=self._server.environment["AWS_ACCESS_KEY_ID"],
            secret_access_key=self._server.environment["AWS_SECRET_ACCESS_KEY"],
            client_options={"allow_http": True},
        )
        names = [item["path"] for item in store.list().collect() if item["size"]]
        return {name: bytes(store.get(name).bytes()) for name in names}


class AgentProcess:
    """Runs `dkvctl backup run` with the role `backup` during a `with` block."""

    def __init__(self, repository: EncryptedRepository, cluster: Cluster, *options: str) -> None:
        if not cluster.client_options(_PRINCIPAL)["cert"].exists():
            issue(cluster.authority, cluster.directory / "certs", _PRINCIPAL, "backup")
        (self._metrics_port,) = free_ports(1)
        self._shell = repository.shell
        self._log_path = self._shell.directory / f"agent-{self._metrics_port}.out"
        self._args = [
            *connection_flags(cluster, _PRINCIPAL),
            *("backup", "run", repository.url, f"--recipient={repository.recipient}"),
            f"--metrics-address=127.0.0.1:{self._metrics_port}",
            *options,
        ]
        self._process: subprocess.Popen[bytes]

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, error_type: object, *_details: object) -> None:
        self.kill()
        log = self._log_path.read_text()
        if error_type:
            print(f"The agent's output:\n{log[-4_000:]}")
        assert "Traceback" not in log, log

    @property
    def pid(self) -> int:
        return self._process.pid

    def start(self) -> None:
        with self._log_path.open("ab") as log:
            self._process = self._shell.start("dkvctl", *self._args, stdout=log, stderr=log)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def read_metric(self, name: str) -> float:
        """Return the sum of the samples of `dkv_backup_<name>`."""
        lines = wait_until(self._scrape, "the agent serves metrics").splitlines()
        samples = [line for line in lines if line.startswith(f"dkv_backup_{name}")]
        assert samples, f"the agent has no metric dkv_backup_{name}"
        return sum(float(sample.split()[-1]) for sample in samples)

    def wait_until_caught_up(self) -> None:
        """Wait until the agent's lag says that all writes before this call are restorable."""
        # Until there is a base snapshot, the lag is merely the age of the timeline.
        wait_until(lambda: self.read_metric("lag_seconds") < math.inf, "the agent has a timeline")
        start_s = time.monotonic()
        wait_until(
            lambda: time.monotonic() - start_s > self.read_metric("lag_seconds"),
            "the agent catches up",
            timeout_s=_CATCH_UP_TIMEOUT_S,
            interval_s=0.1,
        )

    def _scrape(self) -> str | None:
        assert self._process.poll() is None, f"the agent exited with {self._process.returncode}"
        try:
            return http_get("127.0.0.1", self._metrics_port, "/metrics").body
        except ConnectionError:
            return None
