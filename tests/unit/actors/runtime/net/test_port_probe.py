"""Only a refused connection counts as a sign that a member's process has exited."""

import socket
from collections.abc import Callable, Iterator
from contextlib import closing, suppress

import pytest

from dkv._limits import SECOND
from dkv_actors.runtime.net.port_probe import PortProbe, ProbeResult
from tests.support.waiting import wait_until


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield listener


def run_probe(listener: socket.socket, serve: Callable[[], object], now_us: int = 0) -> ProbeResult:
    """Alternate between polling a probe and calling `serve`, until there is a result."""
    host, port = listener.getsockname()
    with closing(PortProbe(f"{host}:{port}", now_us=0)) as probe:

        def poll() -> ProbeResult | None:
            result = probe.poll(now_us)
            with suppress(BlockingIOError):
                serve()
            return None if result is ProbeResult.PENDING else result

        return wait_until(poll, "the probe has a result")


def test_port_that_closes_during_probe_is_refused(listener: socket.socket) -> None:
    assert run_probe(listener, listener.close) is ProbeResult.REFUSED


def test_silent_port_is_not_refused(listener: socket.socket) -> None:
    assert run_probe(listener, lambda: None, now_us=SECOND) is ProbeResult.NOT_REFUSED


def test_proxy_that_closes_every_connection_is_not_refused(listener: socket.socket) -> None:
    def accept_and_close() -> None:
        connection, _address = listener.accept()
        connection.close()

    assert run_probe(listener, accept_and_close) is ProbeResult.NOT_REFUSED
