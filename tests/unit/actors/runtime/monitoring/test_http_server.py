"""The HTTP endpoints /livez, /readyz and /metrics, and the gateway's handling of probes.

For a health check, the HTTP thread sends the gateway a numbered `Probe`, which it completes with a
linearizable read.
"""

import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from dkv._errors import Code, ExitCode, FatalError
from dkv._ids import Address
from dkv_actors.core.messages.messages import (
    LeaderChanged,
    Probe,
    Read,
    ReadIndex,
    ReadIndexResponse,
    ReadResponse,
    Refused,
    Stop,
)
from dkv_actors.gateway.readiness import ReadinessProbe
from dkv_actors.runtime.monitoring import http_server
from dkv_actors.runtime.monitoring.health_check import HealthCheck, StartupHealthCheck
from dkv_actors.runtime.monitoring.http_server import HttpServer
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.host.platforms import IS_LINUX
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture(autouse=True)
def _connections_never_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "_TIMEOUT_S", 3_600.0)


@contextmanager
def serving(
    respond: Callable[[ReadinessProbe, Probe], None],
    wait_s: float = WAIT_TIMEOUT_S,
    metrics: bytes = b"# none\n",
    stalled: tuple[str, ...] = (),
) -> Iterator[int]:
    """Start a server whose health probes go to `respond`, and yield its port.

    `stalled` names the actors that are reported as stuck waiting for the disk.
    """
    [port] = free_ports(1)
    address = Address("127.0.0.1", port)
    readiness = ReadinessProbe()
    check = HealthCheck(
        lambda probe: respond(readiness, probe),
        lambda: readiness.result,
        lambda: list(stalled),
        wait_s,
    )
    server = HttpServer(address, lambda: metrics, check)
    server.start()
    yield port


def send_request(port: int, request: bytes) -> bytes:
    with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S) as connection:
        connection.sendall(request)
        response = b""
        try:
            while part := connection.recv(65_536):
                response += part
        except ConnectionError:  # The server closed the connection without reading everything.
            pass
        return response


def respond_to_probe(readiness: ReadinessProbe, probe: Probe, read_error: str | None = "") -> None:
    """Complete a probe from another thread, as the event loop does in a node.

    `read_error` is empty if the probe's read succeeded, and None if that read is still pending.
    """
    result = (probe.number, read_error)
    threading.Thread(target=setattr, args=(readiness, "result", result), name="responder").start()


def count_server_threads() -> int:
    return sum(thread.name != "responder" for thread in threading.enumerate())


def test_healthy_node_returns_ok() -> None:
    with serving(respond_to_probe) as port:
        for path in (b"/livez", b"/readyz"):
            response = send_request(port, b"GET %s HTTP/1.1\r\nHost: n1\r\n\r\n" % path)
            assert response.startswith(b"HTTP/1.1 200 OK\r\n")
            assert response.endswith(b"\r\n\r\nok\n")
        response = send_request(port, b"GET /metrics HTTP/1.0\r\n\r\n")
        assert b"version=0.0.4" in response
        assert response.endswith(b"# none\n")


def test_verbose_response_has_one_line_per_check() -> None:
    with serving(
        lambda readiness, probe: respond_to_probe(readiness, probe, "n1 knows no leader")
    ) as port:
        response = send_request(port, b"GET /readyz?verbose HTTP/1.1\r\n\r\n").decode()
        assert response.startswith("HTTP/1.1 503 ")
        assert "[+] etcd_port: ok\n[-] read: n1 knows no leader\nreadyz: failed\n" in response
        # Liveness does not depend on having a leader.
        assert b"\nok\n" in send_request(port, b"GET /livez HTTP/1.1\r\n\r\n")


def test_stalled_log_fails_liveness() -> None:
    with serving(respond_to_probe, 0.01, stalled=("log",)) as port:
        response = send_request(port, b"GET /livez HTTP/1.1\r\n\r\n")
        assert b" 503 " in response
        assert b"[-] log: the node is stalled on disk I/O" in response


def test_stalled_event_loop_fails_probes_but_not_metrics() -> None:
    with serving(
        lambda readiness, probe: respond_to_probe(readiness, Probe(probe.number - 1)), 0.01
    ) as port:
        for path in (b"/livez", b"/readyz"):
            response = send_request(port, b"GET %s HTTP/1.1\r\n\r\n" % path)
            assert b" 503 " in response
            assert b"[-] loop: health check timed out after 0.01s\n" in response
        assert b" 200 " in send_request(port, b"GET /metrics HTTP/1.1\r\n\r\n")


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"POST /metrics HTTP/1.1\r\n\r\n", b"405"),
        (b"GET / HTTP/1.1\r\n\r\n", b"404"),
        (b"GET /metrics SMTP\r\n\r\n", b"400"),
        (b" \x85\r\n\r\n", b"400"),
        (b"\x00\xff \r\n\r\n", b"400"),
        (b"GET /" + b"a" * 7_000 + b" HTTP/1.1\r\n\r\n", b"404"),
    ],
)
def test_invalid_request_is_rejected_with_explanation(request_: bytes, status: bytes) -> None:
    with serving(respond_to_probe) as port:
        response = send_request(port, request_)
        assert response.split(b" ")[1] == status
        assert response.endswith(b".\n")


def test_incomplete_request_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_server, "_TIMEOUT_S", 0.05)
    with serving(respond_to_probe) as port:
        assert send_request(port, b"GET /livez HT") == b""


def test_oversized_request_is_dropped() -> None:
    with serving(respond_to_probe) as port:
        assert send_request(port, b"a" * 20_000) == b""


@pytest.mark.ci
@pytest.mark.parametrize(
    "sent_bytes",
    [b"", b"GET /livez HT", b"GET /metrics HTTP/1.1\r\n\r\n", b"GET /livez HTTP/1.1\r\n\r\n"],
)
def test_stalled_clients_do_not_block_other_requests(sent_bytes: bytes) -> None:
    """The clients send nothing, send half a request, or never read the response.

    If each of them kept its connection slot, `send_request` would time out.
    """
    metrics = b"#" * 1_000_000
    clients = 200 if IS_LINUX else 100  # macOS resets connections beyond a backlog of 128.
    with serving(respond_to_probe, metrics=metrics) as port, ExitStack() as stack:
        descriptors = len(os.listdir("/dev/fd"))
        threads = count_server_threads()
        for _ in range(clients):
            stack.enter_context(socket.create_connection(("127.0.0.1", port), 10)).sendall(
                sent_bytes
            )
        for path in (b"/livez", b"/readyz"):
            assert send_request(port, b"GET %s HTTP/1.1\r\n\r\n" % path).endswith(b"\r\n\r\nok\n")
        assert send_request(port, b"GET /metrics HTTP/1.1\r\n\r\n").endswith(metrics)
        # Each client has a descriptor, and the server may keep only a few connections open.
        assert len(os.listdir("/dev/fd")) <= descriptors + clients + 17
        assert count_server_threads() <= threads


def test_pending_readiness_check_does_not_block_other_requests() -> None:
    with (
        serving(lambda readiness, probe: respond_to_probe(readiness, probe, None), 60) as port,
        socket.create_connection(("127.0.0.1", port)) as waiting,
    ):
        waiting.sendall(b"GET /readyz HTTP/1.1\r\n\r\n")
        assert b" 200 " in send_request(port, b"GET /livez HTTP/1.1\r\n\r\n")
        assert b" 200 " in send_request(port, b"GET /metrics HTTP/1.1\r\n\r\n")


def test_address_in_use_is_a_fatal_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = Address("127.0.0.1", listener.getsockname()[1])
        with pytest.raises(FatalError, match="for metrics: Address already in use") as caught:
            HttpServer(address, bytes, StartupHealthCheck())
    assert caught.value.exit_code is ExitCode.PORT_IN_USE


def probe_failure(harness: GatewayHarness) -> str | None:
    number, reason = harness.gateway.readiness.result
    assert number == 4
    return reason


def test_probe_performs_linearizable_read() -> None:
    harness = GatewayHarness()
    harness.handle(Probe(4))
    read = harness.actor_messages.pop()
    assert isinstance(read, ReadIndex)
    harness.handle(ReadIndexResponse(read.batch, 9))
    (lookup,) = harness.actor_messages
    assert isinstance(lookup, Read)
    assert (lookup.index, probe_failure(harness)) == (9, None)
    harness.handle(ReadResponse(lookup.batch, (0,), (b"",)))
    assert probe_failure(harness) == ""


def test_probe_reports_why_reads_are_unavailable() -> None:
    harness = GatewayHarness()
    harness.set_leader("", 2)
    harness.handle(Probe(4))
    assert probe_failure(harness) == "node n1 has no leader (election in progress)"
    harness.set_leader("n2", 3)
    harness.handle(Probe(4))
    (read,) = [msg for msg in harness.actor_messages if isinstance(msg, ReadIndex)]
    harness.handle(Refused(read.batch, Code.NO_LEADER))
    assert "leader" in (probe_failure(harness) or "")
    # The cluster has not completed its bootstrap, for which it still needs n3.
    harness.handle(LeaderChanged(3, "n2", False, ("n3",)), Probe(4))
    assert probe_failure(harness) == "node n1 is waiting for n3 to bootstrap the cluster"
    harness.handle(Stop(), Probe(4))
    assert probe_failure(harness) == "node n1 is shutting down"


def test_responses_to_older_probes_are_ignored() -> None:
    harness = GatewayHarness()
    harness.handle(Probe(3))
    first = harness.actor_messages[-1].batch
    harness.actor_messages.clear()
    harness.handle(Probe(4))
    harness.handle(ReadIndexResponse(first, 9), Refused(first, Code.BUSY))
    assert probe_failure(harness) is None


def test_starting_node_fails_only_the_read_check() -> None:
    problems = StartupHealthCheck().problems(("log", "read"))
    assert problems == {"log": "", "read": "the node is starting and still loading its data"}
