"""What the HTTP port answers, and what a probe asks of the actors."""

import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from dkv.errors import Code, ExitCode, FatalError
from dkv.ids import Address
from dkv.messages.messages import (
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
from dkv_actors.process.health_check import HealthCheck
from dkv_actors.process.http_server import HttpServer
from tests.support.gateway_harness import GatewayHarness


@contextmanager
def serving(
    answer: Callable[[ReadinessProbe, Probe], None],
    wait_s: float = 10.0,
    metrics: bytes = b"# none\n",
    stalled: tuple[str, ...] = (),
) -> Iterator[tuple[HttpServer, int]]:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    address = Address("127.0.0.1", port)
    readiness = ReadinessProbe()
    check = HealthCheck(
        lambda probe: answer(readiness, probe), readiness, lambda: list(stalled), wait_s
    )
    made = HttpServer(address, lambda: metrics, check)
    made.start()
    yield made, port


def ask(port: int, request: bytes) -> bytes:
    with socket.create_connection(("127.0.0.1", port), 10) as connection:
        connection.sendall(request)
        got = b""
        try:
            while part := connection.recv(65_536):
                got += part
        except ConnectionError:  # the server closed it with something unread
            pass
        return got


def well(readiness: ReadinessProbe, probe: Probe, read: str | None = "") -> None:
    """Answer a probe from another thread, as in a node."""
    threading.Thread(target=setattr, args=(readiness, "result", (probe.number, read))).start()


def test_a_healthy_node_answers_ok() -> None:
    with serving(well) as (_made, port):
        for path in (b"/livez", b"/readyz"):
            got = ask(port, b"GET %s HTTP/1.1\r\nHost: n1\r\n\r\n" % path)
            assert got.startswith(b"HTTP/1.1 200 OK\r\n")
            assert got.endswith(b"\r\n\r\nok\n")
        got = ask(port, b"GET /metrics HTTP/1.0\r\n\r\n")
        assert b"version=0.0.4" in got
        assert got.endswith(b"# none\n")


def test_a_verbose_answer_has_one_line_per_check() -> None:
    with serving(lambda m, p: well(m, p, "n1 knows no leader")) as (_made, port):
        got = ask(port, b"GET /readyz?verbose HTTP/1.1\r\n\r\n").decode()
        assert got.startswith("HTTP/1.1 503 ")
        assert "[+] etcd_port: ok\n[-] read: n1 knows no leader\nreadyz: failed\n" in got
        assert (
            "\nok\n" in ask(port, b"GET /livez HTTP/1.1\r\n\r\n").decode()
        )  # it does not depend on the leader


def test_a_log_that_hangs_is_named() -> None:
    with serving(well, 0.01, stalled=("log",)) as (_made, port):
        got = ask(port, b"GET /livez HTTP/1.1\r\n\r\n")
        assert b" 503 " in got
        assert b"[-] log: it has waited for its disk" in got


def test_an_event_loop_that_hangs_is_named_and_metrics_are_still_served() -> None:
    with serving(lambda m, p: well(m, Probe(p.number - 1)), 0.01) as (_made, port):
        for path in (b"/livez", b"/readyz"):
            got = ask(port, b"GET %s HTTP/1.1\r\n\r\n" % path)
            assert b" 503 " in got
            assert b"[-] loop: no answer within 0.01 s\n" in got
        assert b" 200 " in ask(port, b"GET /metrics HTTP/1.1\r\n\r\n")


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
def test_any_other_request_is_refused_with_a_sentence(request_: bytes, status: bytes) -> None:
    with serving(well) as (_made, port):
        got = ask(port, request_)
        assert got.split(b" ")[1] == status
        assert got.endswith(b".\n")


def test_a_request_that_never_ends_is_cut_off_in_time() -> None:
    with serving(well) as (_made, port):
        assert ask(port, b"GET /livez HT") == b""


def test_an_endless_request_is_cut_off() -> None:
    with serving(well) as (_made, port):
        assert ask(port, b"a" * 20_000) == b""


@pytest.mark.parametrize(
    "said",
    [b"", b"GET /livez HT", b"GET /metrics HTTP/1.1\r\n\r\n", b"GET /livez HTTP/1.1\r\n\r\n"],
)
def test_strangers_that_stop_halfway_keep_nobody_from_an_answer(said: bytes) -> None:
    """They say nothing, or half a request, or read no answer. If each held a place for its two
    seconds, `ask` would give up."""
    metrics = b"#" * 1_000_000
    with serving(well, metrics=metrics) as (_made, port), ExitStack() as stack:
        descriptors = len(os.listdir("/proc/self/fd"))
        threads = threading.active_count()
        for _ in range(200):
            stack.enter_context(socket.create_connection(("127.0.0.1", port), 10)).sendall(said)
        for path in (b"/livez", b"/readyz"):
            assert ask(port, b"GET %s HTTP/1.1\r\n\r\n" % path).endswith(b"\r\n\r\nok\n")
        assert ask(port, b"GET /metrics HTTP/1.1\r\n\r\n").endswith(metrics)
        assert len(os.listdir("/proc/self/fd")) <= descriptors + 200 + 17
        assert threading.active_count() <= threads + 1  # one may still answer a probe


def test_a_request_that_waits_for_a_read_delays_no_other() -> None:
    with (
        serving(lambda m, p: well(m, p, None), 60) as (_made, port),
        socket.create_connection(("127.0.0.1", port)) as waiting,
    ):
        waiting.sendall(b"GET /readyz HTTP/1.1\r\n\r\n")
        assert b" 200 " in ask(port, b"GET /livez HTTP/1.1\r\n\r\n")
        assert b" 200 " in ask(port, b"GET /metrics HTTP/1.1\r\n\r\n")


def test_an_address_in_use_ends_the_start_with_a_sentence() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = Address("127.0.0.1", taken.getsockname()[1])
        with pytest.raises(FatalError, match="for metrics: Address already in use") as caught:
            HttpServer(address, bytes, HealthCheck(print, ReadinessProbe(), list))
    assert caught.value.exit_code is ExitCode.PORT_TAKEN


# -- the gateway's part --------------------------------------------------------------------------
def failure(front: GatewayHarness) -> str | None:
    number, words = front.gateway.readiness.result
    assert number == 4
    return words


def test_a_probe_takes_the_way_of_a_read() -> None:
    front = GatewayHarness()
    front.handle(Probe(4))
    read = front.actor_messages.pop()
    assert isinstance(read, ReadIndex)
    front.handle(ReadIndexResponse(read.batch, 9))
    (lookup,) = front.actor_messages
    assert isinstance(lookup, Read)
    assert (lookup.index, failure(front)) == (9, None)
    front.handle(ReadResponse(lookup.batch, (0,), (b"",)))
    assert failure(front) == ""


def test_a_probe_says_why_no_read_would_be_answered() -> None:
    front = GatewayHarness()
    front.set_leader("", 2)
    front.handle(Probe(4))
    assert failure(front) == "it knows no leader: one is being elected"
    front.set_leader("n2", 3)
    front.handle(Probe(4))
    (read,) = [x for x in front.actor_messages if isinstance(x, ReadIndex)]
    front.handle(Refused(read.batch, Code.NO_LEADER))
    assert "leader" in (failure(front) or "")
    front.handle(LeaderChanged(3, "n2", False, ("n3",)), Probe(4))
    assert failure(front) == "it waits for n3"
    front.handle(Stop(), Probe(4))
    assert failure(front) == "n1 is stopping"


def test_only_the_latest_probe_is_answered() -> None:
    front = GatewayHarness()
    front.handle(Probe(3))
    first = front.actor_messages[-1].batch
    front.actor_messages.clear()
    front.handle(Probe(4))
    front.handle(ReadIndexResponse(first, 9), Refused(first, Code.BUSY))
    assert failure(front) is None
