"""Tests for the descriptor that interrupts the event loop's poll."""

from contextlib import closing

from zmq.backend import zmq_poll

from dkv_actors.runtime.net.mailbox import POLLIN
from dkv_actors.runtime.process.waker import Waker


def is_readable(waker: Waker) -> bool:
    return bool(zmq_poll([(waker.fileno(), POLLIN)], 0))


def test_is_readable_between_wake_and_clear() -> None:
    with closing(Waker()) as waker:
        assert not is_readable(waker)
        waker.wake()
        waker.wake()
        assert is_readable(waker)
        waker.clear()
        assert not is_readable(waker)


def test_wake_does_not_block_when_buffer_is_full() -> None:
    with closing(Waker()) as waker:
        for _ in range(10_000):
            waker.wake()
        assert is_readable(waker)
