"""A test cluster whose nodes serve metrics and health checks over HTTP."""

from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


class HttpResponse(NamedTuple):
    status: int
    body: str


def http_get(host: str, port: int, path: str, timeout_s: float = WAIT_TIMEOUT_S) -> HttpResponse:
    with closing(HTTPConnection(host, port, timeout=timeout_s)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return HttpResponse(response.status, response.read().decode())


class MetricsCluster(Cluster):
    """A cluster in which each node has a `--metrics-address`."""

    def __init__(self, directory: Path, size: int = 3) -> None:
        super().__init__(directory, size)
        self.metrics_ports = dict(zip(self.names, free_ports(size), strict=True))

    def flags(self, name: str, **overrides: str) -> list[str]:
        address = f"127.0.0.1:{self.metrics_ports[name]}"
        return super().flags(name, metrics_address=address, **overrides)

    def http_get(self, name: str, path: str) -> HttpResponse:
        return http_get("127.0.0.1", self.metrics_ports[name], path, timeout_s=10)

    def wait_for_status(self, name: str, path: str, status: int) -> str:
        """Poll `path` until the response has this HTTP status, and return the response body."""

        def poll() -> HttpResponse | None:
            response = self.http_get(name, path)
            return response if response.status == status else None

        return wait_until(poll, f"{path} of {name} returns {status}").body

    def read_metric(self, name: str, prefix: str) -> float:
        """Return the sum of the node's samples whose line starts with `prefix`."""
        lines = self.http_get(name, "/metrics").body.splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(prefix))
