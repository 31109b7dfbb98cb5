"""A cluster of real node processes, each with an etcd port.

An etcd port is the process that serves the etcd API for a node, as a client of that node. The
option `--etcd-open` lets clients use that API without authentication.
"""

import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports


class EtcdCluster(Cluster):
    """A cluster that is insecure by default, so its etcd ports need neither TLS nor a login."""

    def __init__(
        self, directory: Path, size: int = 3, *, secure: bool = False, options: Iterable[str] = ()
    ) -> None:
        super().__init__(directory, size, secure=secure, options=options)
        directory.mkdir(parents=True, exist_ok=True)
        # The TCP port number on which each node serves the etcd API.
        self.etcd_ports = dict(zip(self.names, free_ports(size), strict=True))

    def __enter__(self) -> "EtcdCluster":
        return self

    def address(self, name: str = "n1") -> str:
        return f"{self.hosts[name]}:{self.etcd_ports[name]}"

    def grpc(self, name: str = "n1", **options: Any) -> GrpcClient:
        return GrpcClient(self.address(name), **options)

    def json(self, name: str = "n1", **options: Any) -> JsonClient:
        return JsonClient(self.address(name), **options)

    def etcd_pid(self, name: str = "n1") -> int:
        """Return the process id of a node's etcd port."""
        node = self.processes[name].pid
        children_files = Path(f"/proc/{node}/task").glob("*/children")
        (child,) = " ".join(path.read_text() for path in children_files).split()
        return int(child)

    def flags(self, name: str, **changes: str) -> list[str]:
        scheme = "https" if self.secure and "--etcd-open" not in self.options else "http"
        urls = ",".join(f"{other}={scheme}://{self.address(other)}" for other in self.etcd_ports)
        etcd = {"listen_etcd": self.address(name), "advertise_etcd": urls}
        return super().flags(name, **etcd | changes)

    def serve(self, *names: str) -> "EtcdCluster":
        """Start these nodes (default: all), and wait until they and their ports serve."""
        self.start(*names)
        self.wait_serving(*names)
        self.wait_ports(*names)
        return self

    def wait_ports(self, *names: str, **options: Any) -> None:
        """Wait until these nodes' etcd ports are healthy. `options` go to `JsonClient`.

        `wait_serving` is not enough: a port polls its node, so it learns of a leader later.
        """
        deadline = time.monotonic() + self.wait_timeout_s
        for name in names or self.names:
            while not self._is_healthy(name, options):
                assert time.monotonic() < deadline, self.read_log(name)[-2_000:]
                time.sleep(0.05)

    def _is_healthy(self, name: str, options: dict[str, Any]) -> bool:
        try:
            with self.json(name, **options) as client:
                return client("/health", method="GET")[0] == 200
        except OSError:
            return False
