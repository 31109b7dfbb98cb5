"""The HTTP server of a node, for monitoring: /metrics, /livez and /readyz.

Anybody may connect, so nothing here can keep the node from its work, and no connection can keep
another from its answer. One thread serves all, and never waits for one of them. A request may take
two seconds and 8 KiB, only GET is answered, and the connection ends with the answer. If all places
are taken, the oldest connection leaves for a new one. A result is repeated for a quarter of a
second.

`http.server` parses and formats. Its own server is not used: that gives each connection a thread,
which would compete with the event loop for the interpreter's lock.

    /livez     No vital part is stalled (`dkv.health`), so the node need not be restarted.
               Or the node is still starting, which may take any time.
    /readyz    No part is stalled and a linearizable read succeeds, so the node can serve clients.
    ?verbose   Shows each check on a line of its own. Without it, this happens only if one fails.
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

from dkv.health import PARTS, PROBE_CACHE_S, VITAL_PARTS
from dkv.host.tcp_port import listen
from dkv.ids import Address
from dkv.limits import KIB
from dkv_actors.process.health_check import HealthCheck, StartupHealthCheck

_REQUEST_BYTES_MAX = 8_192
_TIMEOUT_S = 2.0  # for each: reading a request, sending the answer
_CONNECTIONS_MAX = 16
_PACE_S = 0.005  # between two rounds, so that a flood takes little of the processor
_SEND_BUFFER_BYTES = 128 * KIB  # so that the kernel takes a whole answer at once
_READY = (*PARTS, "read")
_TEXT = "text/plain; charset=utf-8"
_METRICS = "text/plain; version=0.0.4; charset=utf-8"
_USAGE = "There are /metrics, /livez and /readyz, the last two with ?verbose too.\n"

Answer = tuple[int, str, bytes]  # status, content type, body


class _Request(BaseHTTPRequestHandler):
    """Parses a request and formats its answer, both in memory, so that neither waits for a client.
    Only the request's first line counts. `wfile` stays empty while `answer` returns None."""

    protocol_version = default_request_version = "HTTP/1.1"
    server_version = "dkv"
    sys_version = ""
    error_content_type = _TEXT
    error_message_format = "%(explain)s.\n"
    wfile: BytesIO

    def __init__(self, received: bytes, answer: Callable[[str], Answer | None]) -> None:
        self.raw_requestline = received.partition(b"\r\n")[0]
        self.rfile = BytesIO()
        self.wfile = BytesIO()
        if not self.raw_requestline.decode("latin-1").split():  # the parser would not answer
            self.raw_requestline = b"?"
        if not self.parse_request():
            return
        found = answer(self.path) if self.command == "GET" else (405, _TEXT, b"Only GET.\n")
        if found is not None:
            status, content_type, body = found
            self.send_response(status)
            self.send_header("Content-Type", content_type)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("Allow", "GET")
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_args: object) -> None:
        """Log nothing: strangers could fill the log."""


class _Exchange:
    """One connection: what it has sent, and what is left of its answer (None: it has none yet)."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        self.deadline_s = time.monotonic() + _TIMEOUT_S
        self.received = b""
        self.unsent: bytes | None = None

    @property
    def is_whole(self) -> bool:
        return b"\r\n\r\n" in self.received

    @property
    def waits_for_node(self) -> bool:
        return self.unsent is None and self.is_whole


class HttpServer(threading.Thread):
    """The server's thread. The constructor opens the port, and raises `Fault` if it cannot.
    `render` returns the metrics. The owner may replace it and `check` at any time."""

    def __init__(
        self, address: Address, render: Callable[[], bytes], check: HealthCheck | StartupHealthCheck
    ) -> None:
        super().__init__(name="monitor", daemon=True)
        self.check = check
        self.render = render
        self._rendered = b""
        self._rendered_until_s = 0.0
        self._exchanges: list[_Exchange] = []  # the oldest first
        self._socket = listen(address, "metrics", "--metrics-address")
        self._socket.setblocking(False)
        # Connections inherit these. With the first, the kernel keeps a connection until it has sent
        # something; with the second, it drops an answer that nobody takes.
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, int(_TIMEOUT_S))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(_TIMEOUT_S * 1e3))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)

    def run(self) -> None:
        """Serve until the process ends."""
        arrivals = select.poll()
        arrivals.register(self._socket, select.POLLIN)
        while True:
            self._accept()
            for exchange in list(self._exchanges):
                if not self._advance(exchange):
                    self._end(exchange)
            time.sleep(_PACE_S)
            if not self._exchanges:
                arrivals.poll()

    def _accept(self) -> None:
        """Accept connections. Those of earlier rounds make room, unless they wait for the node."""
        leaving = [each for each in self._exchanges if not each.waits_for_node]
        with suppress(OSError):  # none waits, or no descriptor is free: the next round tries again
            while leaving or len(self._exchanges) < _CONNECTIONS_MAX:
                connection, _who = self._socket.accept()
                connection.setblocking(False)
                self._exchanges.append(_Exchange(connection))
                if len(self._exchanges) > _CONNECTIONS_MAX:
                    self._end(leaving.pop(0))

    def _advance(self, exchange: _Exchange) -> bool:
        """Read, answer and send, as far as that needs no waiting. Returns whether more is to do."""
        try:
            if not exchange.is_whole:
                got = exchange.connection.recv(_REQUEST_BYTES_MAX - len(exchange.received))
                exchange.received += got
                if not got:  # the client has gone, or the request is too long
                    return False
            if exchange.waits_for_node:
                exchange.unsent = _Request(exchange.received, self._answer).wfile.getvalue() or None
                exchange.deadline_s = time.monotonic() + _TIMEOUT_S
            if exchange.unsent:
                exchange.unsent = exchange.unsent[exchange.connection.send(exchange.unsent) :]
        except BlockingIOError:
            pass
        except OSError:
            return False
        except Exception:  # a bug in the metrics must not end the probes
            traceback.print_exc()
            return False
        return exchange.unsent != b"" and time.monotonic() < exchange.deadline_s

    def _end(self, exchange: _Exchange) -> None:
        self._exchanges.remove(exchange)
        exchange.connection.close()

    def _answer(self, target: str) -> Answer | None:
        """The answer to a GET; None while it waits for a probe."""
        path, _mark, query = target.partition("?")
        verbose = "verbose" in query.split("&")
        match path:
            case "/metrics":
                return 200, _METRICS, self._metrics()
            case "/livez":
                return self._health("livez", VITAL_PARTS, verbose)
            case "/readyz":
                return self._health("readyz", _READY, verbose)
            case _:
                return 404, _TEXT, _USAGE.encode()

    def _metrics(self) -> bytes:
        if time.monotonic() >= self._rendered_until_s:
            self._rendered = self.render()
            self._rendered_until_s = time.monotonic() + PROBE_CACHE_S
        return self._rendered

    def _health(self, name: str, checks: tuple[str, ...], verbose: bool) -> Answer | None:
        problems = self.check.problems(checks)
        if problems is None:
            return None
        well = not any(problems.values())
        if well and not verbose:
            return 200, _TEXT, b"ok\n"
        lines = [
            f"[-] {check}: {problems[check]}" if problems[check] else f"[+] {check}: ok"
            for check in checks
        ]
        lines.append(f"{name}: {'ok' if well else 'failed'}\n")
        return 200 if well else 503, _TEXT, "\n".join(lines).encode()
