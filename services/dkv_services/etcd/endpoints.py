"""The etcd port's HTTP endpoints other than the JSON gateway: /version, /metrics and the probes."""

import json
import os

from prometheus_client import CollectorRegistry, generate_latest

from dkv._protocol.status import redact_status
from dkv_actors.runtime.etcd_port.metrics import EtcdCollector, Measurements
from dkv_actors.runtime.etcd_port.probes import HttpResponse, ProbeQuery
from dkv_actors.runtime.etcd_port.version import cluster_version
from dkv_actors.runtime.metric_families import NodeProcessCollector
from dkv_services.etcd.health import PROBE_PATHS, HealthEndpoints, SharedCheck
from dkv_services.etcd.node_view import NodeView

_PATHS = frozenset(("/version", "/metrics", *PROBE_PATHS))
_METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class HttpEndpoints:
    """Serves the endpoints. None of them needs a leader or a user."""

    def __init__(self, node: NodeView) -> None:
        self._node = node
        self._health = node.singleton(HealthEndpoints)
        self._metrics = SharedCheck(self._render_metrics)

    async def respond(
        self, method: str, path: str, query: str, *, is_browser: bool
    ) -> HttpResponse:
        """Respond to a request.

        Args:
            method: The HTTP method.
            path: The URL's path.
            query: The URL's query string, still percent-encoded.
            is_browser: Whether the headers show that a browser sent the request.
        """
        if path not in _PATHS:
            return HttpResponse(404, b"Not Found\n")
        if method not in ("GET", "HEAD"):
            return HttpResponse(405, b"Method Not Allowed\n")
        if path == "/version":
            return self._version_response()
        if path == "/metrics":
            if is_browser:
                return HttpResponse(403, b"browser requests are not allowed; use curl\n")
            return await self._metrics_response()
        return await self._health.respond(path, ProbeQuery.parse(query))

    def _version_response(self) -> HttpResponse:
        version = self._node.settings.version
        document = {"etcdserver": version, "etcdcluster": f"{cluster_version(version)}.0"}
        body = json.dumps(document, separators=(",", ":")).encode()
        return HttpResponse(200, body, "application/json")

    async def _metrics_response(self) -> HttpResponse:
        body = await self._metrics.result()
        if body is None:
            return HttpResponse(503, b"the node is not responding; check its log\n")
        return HttpResponse(200, body, _METRICS_TYPE)

    async def _render_metrics(self) -> bytes | None:
        status = await self._health.node_status.result()
        if status is None:
            return None
        if self._node.settings.keys is not None:
            # A secured node hides the number of keys from users who may not read all of them.
            status = redact_status(status)
        calls = list(self._node.call_stats)
        measurements = Measurements(status, calls, self._node.settings.version)
        registry = CollectorRegistry()
        registry.register(EtcdCollector(lambda: measurements))
        registry.register(NodeProcessCollector(status.node.pid, os.getpid))
        return generate_latest(registry)
