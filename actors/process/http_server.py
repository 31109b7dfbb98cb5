"""The HTTP server of a node, for monitoring: /metrics, /livez and /readyz.

Anybody may connect, so nothing here can keep the node from its work, and no connection can keep
another from its answer. One thread serves all, and never waits for one of them. A request may take
two seconds and 8 KiB, only GET is answered, and the connection ends with the answer. If all places
are taken, the oldest connection leaves for a new one. A result is repeated for a quarter of a
second.

    /livez     The event loop turns and the log does not hang, so the node need not be restarted.
    /readyz    A linearizable read is answered too, so the node can serve clients.
    ?verbose   Shows each check on a line of its own. Without it, this happens only if one fails.
"""

import select
import socket
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from dkv.actors.gateway.readiness import ReadinessProbe
from dkv.errors import ExitCode, Fault, Misconfigured
from dkv.host.resolver import look_up_now
from dkv.ids import Address, parse_address
from dkv.letters.messages import Probe
from dkv.limits import KIB, SECOND

_HEAD_BYTES_MAX = 8_192
_TIMEOUT_S = 2.0  # for each: reading a request, waiting for a probe, sending the answer
_CONNECTIONS_MAX = 16
_BACKLOG = 4_096  # connections that wait in the kernel, where they take no descriptor
_PACE_S = 0.005  # between two rounds, so that a flood takes little of the processor
_SEND_BUFFER_BYTES = 128 * KIB  # so that the kernel takes a whole answer at once
_FRESH_S = 0.25  # how long a result is repeated
_LIVE = ("loop", "log")
_READY = (*_LIVE, "read")
_TEXT = "text/plain; charset=utf-8"
_METRICS = "text/plain; version=0.0.4; charset=utf-8"
_REASONS = {
    200: "OK",
    400: "Bad Request",
    404: "Not Found",
    405: "Method Not Allowed",
    503: "Service Unavailable",
}
_USAGE = "There are /metrics, /livez and /readyz, the last two with ?verbose too.\n"

Answer = tuple[int, str, bytes]  # status, content type, body


class HealthCheck:
    """Probes the node, one probe at a time. A result is repeated for a quarter of a second. `ask`
    sends a probe to the gateway, whose `readiness` shows the result.

        loop   The event loop has given the gateway a turn.
        log    The log, which may run on another thread, has ended the turn that it was in.
        read   A linearizable read was answered.
    """

    def __init__(
        self,
        ask: Callable[[Probe], None],
        readiness: ReadinessProbe,
        log_facts: Callable[[], dict[str, Any]],
        timeout_s: float = _TIMEOUT_S,
    ) -> None:
        self._ask, self._readiness, self._log_facts = ask, readiness, log_facts
        self._timeout_s = timeout_s
        self._number = 0
        self._began_s = self._awaited_s = 0.0  # the second: when a request last had to wait

    def problems(self, checks: tuple[str, ...]) -> dict[str, str] | None:
        """For each check, what is wrong; empty text if nothing is. None: ask again in a moment."""
        now_s = time.monotonic()
        is_over = now_s >= self._began_s + self._timeout_s + _FRESH_S
        if is_over or now_s >= max(self._began_s, self._awaited_s) + _FRESH_S:
            self._number, self._began_s = self._number + 1, now_s
            self._ask(Probe(self._number))
        number, read = self._readiness.result
        found: dict[str, str] = {}
        if number == self._number:
            found = {"loop": ""} if read is None else {"loop": "", "read": read}
        if not 0 < self._log_facts()["turn_began_us"] < self._began_s * SECOND:
            found["log"] = ""
        is_early = now_s < self._began_s + self._timeout_s
        if is_early and not all(check in found for check in checks):
            self._awaited_s = now_s
            return None
        silence = f"no answer within {self._timeout_s:g} s"
        return {check: found.get(check, silence) for check in checks}


class _Exchange:
    """One connection: what it has sent, and what is left of its answer (None: it has none yet)."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection, self.deadline_s = connection, time.monotonic() + _TIMEOUT_S
        self.head = b""
        self.unsent: bytes | None = None

    @property
    def is_whole(self) -> bool:
        return b"\r\n\r\n" in self.head

    @property
    def waits_for_node(self) -> bool:
        return self.unsent is None and self.is_whole


class HttpServer(threading.Thread):
    """The server's thread. The constructor opens the port, and raises `Fault` if it cannot.
    `render` returns the metrics."""

    def __init__(self, address: Address, render: Callable[[], bytes], check: HealthCheck) -> None:
        super().__init__(name="monitor", daemon=True)
        self._check = check
        self._render = render
        self._rendered, self._rendered_until_s = b"", 0.0
        self._exchanges: list[_Exchange] = []  # the oldest first
        self._socket = _listen(address)
        self._socket.setblocking(False)
        # Connections inherit these. With the first, the kernel keeps a connection until it has sent
        # something; with the second, it drops an answer that nobody takes.
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, int(_TIMEOUT_S))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(_TIMEOUT_S * 1e3))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)

    def run(self) -> None:
        """Serve until `close` is called."""
        arrivals = select.poll()
        arrivals.register(self._socket, select.POLLIN)
        while self._socket.fileno() >= 0:
            self._accept()
            for exchange in list(self._exchanges):
                if not self._advance(exchange):
                    self._end(exchange)
            time.sleep(_PACE_S)
            if not self._exchanges:
                arrivals.poll(1_000)
        for exchange in list(self._exchanges):
            self._end(exchange)

    def close(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # wakes the thread
        self._socket.close()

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
                got = exchange.connection.recv(_HEAD_BYTES_MAX - len(exchange.head))
                exchange.head += got
                if not got:  # the client has gone, or the request is too long
                    return False
            if exchange.waits_for_node:
                answer = self.answer(exchange.head)
                exchange.unsent = None if answer is None else _packed(*answer)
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

    def answer(self, head: bytes) -> Answer | None:
        """The answer to a request; None while it waits for a probe. Only its first line counts."""
        words = head.partition(b"\r\n")[0].split(b" ")
        if len(words) != 3 or not words[2].startswith(b"HTTP/1."):
            return 400, _TEXT, b"This is not an HTTP/1.1 request.\n"
        if words[0] != b"GET":
            return 405, _TEXT, b"Only GET.\n"
        path, _mark, query = words[1].partition(b"?")
        verbose = b"verbose" in query.split(b"&")
        match path:
            case b"/metrics":
                return 200, _METRICS, self._metrics()
            case b"/livez":
                return self._health("livez", _LIVE, verbose)
            case b"/readyz":
                return self._health("readyz", _READY, verbose)
            case _:
                return 404, _TEXT, _USAGE.encode()

    def _metrics(self) -> bytes:
        if time.monotonic() >= self._rendered_until_s:
            self._rendered = self._render()
            self._rendered_until_s = time.monotonic() + _FRESH_S
        return self._rendered

    def _health(self, name: str, checks: tuple[str, ...], verbose: bool) -> Answer | None:
        problems = self._check.problems(checks)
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


def _listen(address: Address) -> socket.socket:
    """Open the port. "All interfaces" includes IPv6 if this machine has it; for a host name, its
    first IP address is used."""
    try:
        if address.host in ("", "::") and socket.has_dualstack_ipv6():
            where = ("::", address.port)
            return socket.create_server(
                where, family=socket.AF_INET6, backlog=_BACKLOG, dualstack_ipv6=True
            )
        host = parse_address(look_up_now(address)[0]).host if address.host else ""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, address.port), family=family, backlog=_BACKLOG)
    except (OSError, Misconfigured) as error:
        words = f"cannot listen on {address} for metrics: {getattr(error, 'strerror', error)}"
        raise Fault(ExitCode.PORT_TAKEN, words) from error


def _packed(status: int, kind: str, body: bytes) -> bytes:
    lines = (
        f"HTTP/1.1 {status} {_REASONS[status]}",
        f"Content-Type: {kind}",
        f"Content-Length: {len(body)}",
        *(("Allow: GET",) if status == 405 else ()),
        "Connection: close",
        "\r\n",
    )
    return "\r\n".join(lines).encode() + body
