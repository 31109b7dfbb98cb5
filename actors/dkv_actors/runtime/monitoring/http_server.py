"""A node's HTTP server for monitoring.

The health endpoints check the parts of the node that can hang, such as the event loop and the log
writer. All parts are vital except the child process for the etcd API, which the node can restart.

    /metrics   Prometheus metrics.
    /livez     Succeeds if no vital part is stalled, and throughout startup.
    /readyz    Succeeds if no part is stalled and a linearizable read works.
    /health    Like /readyz, but with etcd's parameters and format.
    ?exclude=  Skips a check.
    ?verbose   Lists the individual checks even if all of them pass.

The port is unauthenticated, so a client must not be able to slow down the node or other clients.
One thread serves all connections without blocking. Each connection carries a single GET request,
which is limited in size and time. At the connection limit, the oldest connection is evicted.
Results are cached briefly.

`http.server` is only used for parsing and formatting. Its threading server would start a thread per
connection, and those threads would compete with the event loop for the GIL.
"""

import select
import socket
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from io import BytesIO
from typing import NamedTuple

from dkv._host.tcp_port import drop_stalled_clients, listen, try_set_option
from dkv._ids import Address
from dkv._limits import KIB
from dkv._protocol.status import NodeStatus
from dkv_actors.core.health import PARTS, PROBE_CACHE_S, VITAL_PARTS, lacks_space
from dkv_actors.runtime.etcd_port.probes import LINEARIZABLE_READ, ProbeQuery, health_response
from dkv_actors.runtime.monitoring.health_check import HealthCheck, StartupHealthCheck

_MAX_REQUEST_BYTES = 8_192
_TIMEOUT_S = 2.0  # Applies separately to reading the request and to sending the response.
_MAX_CONNECTIONS = 16
_POLL_INTERVAL_S = 0.005  # Limits the CPU time that a flood of requests can consume.
_SEND_BUFFER_BYTES = 128 * KIB  # Large enough for a whole response.
_READINESS_CHECKS = (*PARTS, "read")
_TEXT = "text/plain; charset=utf-8"
_METRICS = "text/plain; version=0.0.4; charset=utf-8"
_USAGE = "Available endpoints: /metrics, /health, /livez[?verbose] and /readyz[?verbose].\n"


class _Response(NamedTuple):
    status: int
    content_type: str
    body: bytes


class _RequestHandler(BaseHTTPRequestHandler):
    """Parses a request line and formats the response in memory, so that it never blocks.

    Headers are ignored. `wfile` holds the response, or stays empty if `handle_get` returns None.
    """

    protocol_version = "HTTP/1.1"
    default_request_version = "HTTP/1.1"
    server_version = "dkv"
    sys_version = ""
    error_content_type = _TEXT
    error_message_format = "%(explain)s.\n"
    wfile: BytesIO

    def __init__(self, received: bytes, handle_get: Callable[[str], _Response | None]) -> None:
        self.raw_requestline = received.partition(b"\r\n")[0]
        self.rfile = BytesIO()
        self.wfile = BytesIO()
        # The base class does not respond to a blank request line, so substitute an invalid line.
        if not self.raw_requestline.decode("latin-1").split():
            self.raw_requestline = b"?"
        if not self.parse_request():
            return
        if self.command == "GET":
            response = handle_get(self.path)
        else:
            response = _Response(405, _TEXT, b"Only GET.\n")
        if response is not None:
            self.send_response(response.status)
            self.send_header("Content-Type", response.content_type)
            self.send_header("Content-Length", str(len(response.body)))
            self.send_header("Allow", "GET")
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(response.body)

    def log_message(self, *_args: object) -> None:
        """Log nothing, so that unauthenticated clients cannot flood the log."""


class _Exchange:
    """The request and response buffers of one connection."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.deadline_s = time.monotonic() + _TIMEOUT_S
        self.received = b""
        self.unsent: bytes | None = None  # None until the response is ready.

    @property
    def has_full_request(self) -> bool:
        return b"\r\n\r\n" in self.received

    @property
    def awaits_response(self) -> bool:
        return self.unsent is None and self.has_full_request


class HttpServer(threading.Thread):
    """The server thread. The attributes `render` and `check` may be replaced while it runs.

    Args:
        address: Where to listen.
        render: Returns the metrics in Prometheus' text format.
        check: Evaluates the health checks.

    Attributes:
        read_status: Returns the node's status, or None while the node is starting.

    Raises:
        FatalError: The port cannot be opened.
    """

    def __init__(
        self, address: Address, render: Callable[[], bytes], check: HealthCheck | StartupHealthCheck
    ) -> None:
        super().__init__(name="monitor", daemon=True)
        self.check = check
        self.render = render
        self.read_status: Callable[[], NodeStatus | None] = lambda: None
        self._cached_metrics = b""
        self._cache_expiry_s = 0.0
        self._exchanges: list[_Exchange] = []  # Oldest first.
        self._socket = listen(address, "metrics", "--metrics-address")
        self._socket.setblocking(False)
        # Accepted sockets inherit these options.
        drop_stalled_clients(self._socket, _TIMEOUT_S)
        try_set_option(self._socket, socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)

    def run(self) -> None:
        """Serve until the process exits."""
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        while True:
            self._accept()
            for exchange in list(self._exchanges):
                if not self._advance(exchange):
                    self._close(exchange)
            time.sleep(_POLL_INTERVAL_S)
            if not self._exchanges:
                poller.poll()

    def _accept(self) -> None:
        """Accept new connections. At the limit, evict old ones unless they await a health check."""
        evictable = [exchange for exchange in self._exchanges if not exchange.awaits_response]
        # Stop when the backlog is empty or no file descriptor is free. The next iteration retries.
        with suppress(OSError):
            while evictable or len(self._exchanges) < _MAX_CONNECTIONS:
                connection, _address = self._socket.accept()
                connection.setblocking(False)
                self._exchanges.append(_Exchange(connection))
                if len(self._exchanges) > _MAX_CONNECTIONS:
                    self._close(evictable.pop(0))

    def _advance(self, exchange: _Exchange) -> bool:
        """Read and respond as far as possible without blocking. Return False when finished."""
        try:
            if not exchange.has_full_request:
                data = exchange.connection.recv(_MAX_REQUEST_BYTES - len(exchange.received))
                exchange.received += data
                if not data:  # The client has disconnected, or the request is too long.
                    return False
            if exchange.awaits_response:
                exchange.unsent = (
                    _RequestHandler(exchange.received, self._handle_get).wfile.getvalue() or None
                )
                exchange.deadline_s = time.monotonic() + _TIMEOUT_S
            if exchange.unsent:
                exchange.unsent = exchange.unsent[exchange.connection.send(exchange.unsent) :]
        except BlockingIOError:
            pass
        except OSError:
            return False
        except Exception:  # A bug in the metrics must not take down the health probes.
            traceback.print_exc()
            return False
        return exchange.unsent != b"" and time.monotonic() < exchange.deadline_s

    def _close(self, exchange: _Exchange) -> None:
        self._exchanges.remove(exchange)
        exchange.connection.close()

    def _handle_get(self, target: str) -> _Response | None:
        """Return the response to a GET, or None while a health probe is in flight."""
        path, _, query_string = target.partition("?")
        query = ProbeQuery.parse(query_string)
        match path:
            case "/metrics":
                return _Response(200, _METRICS, self._metrics())
            case "/livez":
                return self._health("livez", VITAL_PARTS, query)
            case "/readyz":
                return self._health("readyz", _READINESS_CHECKS, query)
            case "/health":
                return self._etcd_health(query)
            case _:
                return _Response(404, _TEXT, _USAGE.encode())

    def _metrics(self) -> bytes:
        if time.monotonic() >= self._cache_expiry_s:
            self._cached_metrics = self.render()
            self._cache_expiry_s = time.monotonic() + PROBE_CACHE_S
        return self._cached_metrics

    def _etcd_health(self, query: ProbeQuery) -> _Response | None:
        problems = self.check.problems(VITAL_PARTS if query.is_serializable else _READINESS_CHECKS)
        if problems is None:
            return None
        status = self.read_status()
        response = health_response(
            query,
            next(filter(None, problems.values()), ""),
            lacks_space=status is not None and lacks_space(status),
            has_leader=status is None or bool(status.consensus.leader),
        )
        return _Response(response.status, response.content_type, response.body)

    def _health(self, name: str, checks: tuple[str, ...], query: ProbeQuery) -> _Response | None:
        excluded = {"read" if check == LINEARIZABLE_READ else check for check in query.excluded}
        checks = tuple(check for check in checks if check not in excluded)
        problems = self.check.problems(checks)
        if problems is None:
            # The result is not known yet. `_advance` asks again in the next iteration.
            return None
        is_healthy = not any(problems.values())
        if is_healthy and not query.is_verbose:
            return _Response(200, _TEXT, b"ok\n")
        lines = [
            f"[-] {check}: {problems[check]}" if problems[check] else f"[+] {check}: ok"
            for check in checks
        ]
        lines.append(f"{name}: {'ok' if is_healthy else 'failed'}\n")
        return _Response(200 if is_healthy else 503, _TEXT, "\n".join(lines).encode())
