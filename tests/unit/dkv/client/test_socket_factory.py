"""The clients of a process share a ZeroMQ context for as long as any of them is open."""

import itertools
import sys
from collections.abc import Callable
from contextlib import closing
from types import FrameType
from typing import Any

import pytest
import zmq

from dkv.client._engine import socket_factory
from dkv.client._engine.socket_factory import SocketFactory


@pytest.fixture(autouse=True)
def ignore_clients_of_other_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket_factory, "_contexts", {})


def open_factory() -> SocketFactory:
    factory = SocketFactory()
    factory.open()
    return factory


def test_last_factory_terminates_the_shared_context() -> None:
    with closing(open_factory()) as first:
        socket = first.create(zmq.DEALER)
        with closing(open_factory()) as second:
            other = second.create(zmq.DEALER)
        assert other.context is socket.context
        assert (other.closed, socket.closed) == (True, False)
    assert socket.context.closed
    with pytest.raises(zmq.ZMQError):
        first.create(zmq.DEALER)


def run_interleaved(outer: Callable[[], None], inner: Callable[[], None], position: int) -> bool:
    """Run `inner` at a line of `outer`, as a signal handler would. Return False if it ran after."""
    lines = itertools.count()

    def trace(frame: FrameType, _event: str, _argument: object) -> Any:
        if frame.f_globals is vars(socket_factory) and next(lines) == position:
            inner()
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        outer()
    finally:
        sys.settrace(previous)
    if next(lines) > position:
        return True
    inner()
    return False


@pytest.mark.parametrize("interrupted", ["open", "close"])
def test_opening_can_race_with_the_last_close(interrupted: str) -> None:
    for position in itertools.count():
        old = open_factory()
        old_context = old.create(zmq.DEALER).context
        new = SocketFactory()
        steps = (new.open, old.close) if interrupted == "open" else (old.close, new.open)
        has_raced = run_interleaved(*steps, position)
        new_context = new.create(zmq.DEALER).context
        new.close()
        assert (old_context.closed, new_context.closed) == (True, True)
        if not has_raced:
            break
