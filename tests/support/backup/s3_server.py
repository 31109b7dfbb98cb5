"""A real S3 server for tests: SeaweedFS on the loopback interface, with authentication."""

import http.client
import json
import shutil
import subprocess
import uuid
from contextlib import closing
from pathlib import Path
from typing import Self

import pytest

from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

BUCKET = "backups"
ACCESS_KEY = "writer"
READ_ONLY_ACCESS_KEY = "reader"
SECRET_KEY = "secret-of-the-test-server"
_SERVICES = ("s3", "filer", "master", "volume")


class S3Server:
    """A server that runs during a `with` block. Skips the test if `weed` is not installed.

    Args:
        directory: Where the server keeps its data and its log.

    Attributes:
        endpoint: The server's HTTP URL.
        environment: The variables with which dkv can read and write `BUCKET`.
    """

    def __init__(self, directory: Path) -> None:
        if not shutil.which("weed"):
            pytest.skip("weed (SeaweedFS) is not installed")
        pytest.importorskip("obstore")
        pytest.importorskip("pyrage")
        options = [f"{service}.{port}" for service in _SERVICES for port in ("port", "port.grpc")]
        self._ports = dict(zip(options, free_ports(len(options)), strict=True))
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None
        self.endpoint = f"http://127.0.0.1:{self._ports['s3.port']}"
        self.environment = {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        }

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_exception: object) -> None:
        self.stop()

    @property
    def pid(self) -> int:
        assert self._process
        return self._process.pid

    def new_url(self) -> str:
        """Return the URL of an unused prefix."""
        return f"s3://{BUCKET}/{uuid.uuid4().hex[:12]}"

    def start(self) -> None:
        """Start the server, with the data and ports of any earlier run, and wait until it works."""
        self._directory.mkdir(parents=True, exist_ok=True)
        self._write_identities()
        command = [
            *("weed", "-logtostderr", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
            *("-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=1024"),
            *("-master.electionTimeout=100ms", "-master.heartbeatInterval=20ms"),
            *("-volume.max=100", "-volume.minFreeSpace=0", "-filer.localSocket=filer.sock"),
            *("-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock"),
            *(f"-{option}={port}" for option, port in self._ports.items()),
        ]
        with (self._directory / "weed.log").open("ab") as log:
            self._process = subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log)
        try:
            wait_until(self._is_ready, "SeaweedFS accepts writes", timeout_s=120, interval_s=0.1)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Kill the server."""
        if self._process:
            self._process.kill()
            self._process.wait()
            self._process = None

    def _write_identities(self) -> None:
        # Neither is an administrator, for whom SeaweedFS would create missing buckets.
        actions = {ACCESS_KEY: ["Read", "List", "Write"], READ_ONLY_ACCESS_KEY: ["Read", "List"]}
        identities = [
            {
                "name": key,
                "credentials": [{"accessKey": key, "secretKey": SECRET_KEY}],
                "actions": allowed,
            }
            for key, allowed in actions.items()
        ]
        (self._directory / "s3.json").write_text(json.dumps({"identities": identities}))

    def _is_ready(self) -> bool:
        assert self._process
        assert self._process.poll() is None, (self._directory / "weed.log").read_text()[-2000:]
        try:
            self._request("s3", "GET", "/status")
            # The first write creates the bucket. SeaweedFS holds back the next one until it has
            # run for 15 s, which would make a test's request time out.
            path = f"/buckets/{BUCKET}/ready"
            return all(self._request("filer", "PUT", path, b"ready") == 201 for _ in range(2))
        except OSError:
            return False

    def _request(self, service: str, method: str, path: str, body: bytes = b"") -> int:
        port = self._ports[f"{service}.port"]
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=20)) as connection:
            connection.request(method, path, body)
            return connection.getresponse().status
