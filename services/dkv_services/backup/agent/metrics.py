"""The agent's Prometheus metrics."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from socketserver import ThreadingTCPServer
from threading import Thread

from prometheus_client import CollectorRegistry, Metric, MetricsHandler
from prometheus_client.registry import Collector

from dkv._host.tcp_port import listen
from dkv._ids import Address
from dkv_actors.runtime.metric_families import MetricDescription, create_family
from dkv_services.backup.agent.status import AgentStatus

_REQUEST_TIMEOUT_S = 2

BACKUP_METRICS: dict[MetricDescription, Callable[[AgentStatus], float]] = {
    MetricDescription(
        "dkv_backup_lag_seconds",
        "gauge",
        "Time since the repository was last known to hold a restorable copy of all writes. It is "
        "+Inf until the agent has reached both the cluster and the repository.",
    ): lambda status: status.lag_s,
    MetricDescription(
        "dkv_backup_revision", "gauge", "Newest revision that can be restored from the repository."
    ): lambda status: status.revision,
    MetricDescription(
        "dkv_backup_last_snapshot_timestamp_seconds",
        "gauge",
        "Start time of the newest base snapshot as a Unix timestamp, or 0 if there is none.",
    ): lambda status: status.last_snapshot_ms / 1_000,
    MetricDescription(
        "dkv_backup_uploaded_bytes_total", "counter", "Size of uploaded objects, before encryption."
    ): lambda status: status.uploaded_bytes,
    MetricDescription(
        "dkv_backup_errors_total",
        "counter",
        "Failed attempts to back up changes, take a base snapshot, or list or delete objects.",
    ): lambda status: status.errors,
    MetricDescription(
        "dkv_backup_gaps_total",
        "counter",
        "Ranges of revisions that were compacted before the agent could back them up.",
    ): lambda status: status.gaps,
}


class _StatusCollector(Collector):
    def __init__(self, status: AgentStatus) -> None:
        self._status = status

    def collect(self) -> Iterator[Metric]:
        for description, read in BACKUP_METRICS.items():
            family = create_family(description)
            family.add_metric((), read(self._status))
            yield family


class _Handler(MetricsHandler):
    timeout = _REQUEST_TIMEOUT_S

    def handle(self) -> None:
        with suppress(OSError):  # The client has disconnected.
            super().handle()


@contextmanager
def serving_metrics(address: Address, status: AgentStatus) -> Iterator[None]:
    """Serve the metrics over HTTP until the block ends.

    Raises:
        FatalError: The port cannot be opened.
    """
    registry = CollectorRegistry()
    registry.register(_StatusCollector(status))
    with ThreadingTCPServer(address, _Handler.factory(registry), bind_and_activate=False) as server:
        # Unlike the server's own socket, this one accepts IPv6 too, and has helpful errors.
        server.socket.close()
        server.socket = listen(address, "metrics", "--metrics-address")
        server.daemon_threads = True
        Thread(target=server.serve_forever, name="metrics", daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
