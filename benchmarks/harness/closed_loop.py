"""A closed-loop load generator over TCP: each response triggers the next request.

The generator shares the machine with the servers that it measures, so it uses as little CPU as
possible: one poll, one receive and one send for each batch of responses.
"""

import gc
import select
import socket
import time
from collections.abc import Callable
from typing import Protocol

from benchmarks.harness.workloads import RunResult, scatter, summarize_run

_CONNECTIONS = 8
_RECEIVE_BYTES = 256 * 1024
_RESPONSE_TIMEOUT_S = 20.0


class RunFailedError(Exception):
    """A server closed the connection, timed out, or sent an unexpected response."""


class ClientProtocol(Protocol):
    """The client's side of a protocol, on one connection."""

    def handshake(self, sock: socket.socket) -> None:
        """Perform the exchange that precedes the first request."""

    def request(self, number: int) -> tuple[int, bytes]:
        """Return an id, and the bytes of a request for the key with this number."""

    def parse_responses(self, received: bytes) -> tuple[list[tuple[int, bool]], bytes]:
        """Return (id, success) for each complete response, and any acknowledgements to send."""


class _Connection:
    def __init__(self, port: int, protocol: ClientProtocol) -> None:
        self.protocol = protocol
        self.sock = socket.create_connection(("127.0.0.1", port), timeout=10)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # The send time of each outstanding request, by request id.
        self.sent_s: dict[int, float] = {}
        protocol.handshake(self.sock)


class ClosedLoop:
    """Generates the load for a single run.

    Args:
        client: A name for error messages.
        protocol_factory: Creates the protocol state of each connection.
        ports: The server ports on localhost, over which the connections are spread.
        outstanding: The total number of requests to keep in flight.
        key_order: Maps a request's sequence number to a key number.
        connections: The number of connections, or 0 to derive it from `outstanding`.
    """

    def __init__(
        self,
        client: str,
        protocol_factory: Callable[[], ClientProtocol],
        ports: list[int],
        outstanding: int,
        key_order: Callable[[int], int] = scatter,
        connections: int = 0,
    ) -> None:
        self._client = client
        self._key_order = key_order
        count = connections or (1 if outstanding < _CONNECTIONS else _CONNECTIONS)
        self._outstanding_per_connection = outstanding // count
        self._connections: dict[int, _Connection] = {}
        for index in range(count):
            connection = _Connection(ports[index % len(ports)], protocol_factory())
            self._connections[connection.sock.fileno()] = connection
        self._request_count = 0
        self._response_count = 0
        self._errors = 0

    def run(self, seconds: float, warmup_s: float) -> RunResult:
        """Warm up, then measure for `seconds`. The error count includes the warm-up."""
        start_s = time.perf_counter() + warmup_s
        latencies = self._run_without_gc(start_s, start_s + seconds, None)
        return summarize_run(self._client, latencies, seconds, self._errors, self._response_count)

    def run_requests(self, max_requests: int) -> None:
        """Send a fixed number of requests. Raise RunFailedError if any of them fails."""
        self._run_without_gc(0.0, float("inf"), max_requests)
        if self._errors:
            raise RunFailedError(
                f"{self._client}: {self._errors} of {max_requests} requests were rejected"
            )

    def _run_without_gc(
        self, start_s: float, end_s: float, max_requests: int | None
    ) -> list[float]:
        gc.collect()
        gc.disable()  # A garbage collection would be measured as server latency.
        try:
            return self._loop(start_s, end_s, max_requests)
        except OSError as error:
            raise RunFailedError(f"{self._client}: {error}") from error
        finally:
            gc.enable()
            for connection in self._connections.values():
                connection.sock.close()

    def _loop(self, start_s: float, end_s: float, max_requests: int | None) -> list[float]:
        latencies: list[float] = []
        poll = select.epoll()
        for fd, connection in self._connections.items():
            poll.register(fd, select.EPOLLIN)
            self._send_requests(connection, self._outstanding_per_connection, max_requests)
        while self._response_count < self._request_count:
            ready = poll.poll(_RESPONSE_TIMEOUT_S)
            if not ready:
                in_flight = self._request_count - self._response_count
                raise RunFailedError(f"{self._client}: {in_flight} requests timed out")
            for fd, _ in ready:
                connection = self._connections[fd]
                received = connection.sock.recv(_RECEIVE_BYTES)
                if not received:
                    raise RunFailedError(f"{self._client}: the server closed the connection")
                now = time.perf_counter()
                responses, acks = connection.protocol.parse_responses(received)
                if acks:
                    connection.sock.sendall(acks)
                for request_id, succeeded in responses:
                    latency = now - connection.sent_s.pop(request_id)
                    if not succeeded:
                        self._errors += 1
                    elif start_s <= now < end_s:
                        latencies.append(latency)
                self._response_count += len(responses)
                if responses and now < end_s:
                    self._send_requests(connection, len(responses), max_requests)
        poll.close()
        return latencies

    def _send_requests(self, connection: _Connection, count: int, max_requests: int | None) -> None:
        if max_requests is not None:
            count = min(count, max_requests - self._request_count)
        parts = []
        sent_s = connection.sent_s
        request = connection.protocol.request
        key_order = self._key_order
        now = time.perf_counter()
        for sequence in range(self._request_count, self._request_count + count):
            request_id, packed = request(key_order(sequence))
            sent_s[request_id] = now
            parts.append(packed)
        self._request_count += count
        if parts:
            connection.sock.sendall(b"".join(parts))
