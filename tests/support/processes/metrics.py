"""Reads the metrics and health checks of a `Cluster(metrics=True)`."""

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from typing import NamedTuple
from urllib.error import HTTPError

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from tests.support.processes.cluster import Cluster
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


class HttpResponse(NamedTuple):
    status: int
    body: str


def http_get(host: str, port: int, path: str, timeout_s: float = WAIT_TIMEOUT_S) -> HttpResponse:
    with closing(HTTPConnection(host, port, timeout=timeout_s)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return HttpResponse(response.status, response.read().decode())


@contextmanager
def suppress_http_errors() -> Iterator[None]:
    """Like `suppress(OSError)` around `urlopen`, but close the response that an error holds."""
    with suppress(OSError):
        try:
            yield
        except HTTPError as error:
            error.close()


def probe(cluster: Cluster, name: str, path: str) -> HttpResponse:
    """Request `path` from a node's metrics port."""
    node = cluster.nodes[name]
    return http_get(node.host, node.metrics_port, path)


def wait_for_status(cluster: Cluster, name: str, path: str, status: int) -> str:
    """Poll `path` until the response has this HTTP status, and return the response body."""

    def poll() -> HttpResponse | None:
        response = probe(cluster, name, path)
        return response if response.status == status else None

    return wait_until(poll, f"{path} of {name} returns {status}").body


def read_metric(cluster: Cluster, name: str, prefix: str) -> float:
    """Return the sum of the node's samples whose line starts with `prefix`."""
    lines = probe(cluster, name, "/metrics").body.splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(prefix))


def read_samples(cluster: Cluster, name: str, metric: str) -> list[Sample]:
    """Return the node's samples that are named `metric`."""
    families = text_string_to_metric_families(probe(cluster, name, "/metrics").body)
    return [sample for family in families for sample in family.samples if sample.name == metric]
