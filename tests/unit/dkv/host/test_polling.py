"""The pipe with which threads wake each other."""

import os
import select
import weakref

import pytest

from dkv._host.polling import POLL_FUNCTION, POLLIN, WakePipe, create_poll


def is_readable(pipe: WakePipe) -> bool:
    poll = create_poll(getattr(select, POLL_FUNCTION))
    poll.register(pipe.descriptor, POLLIN)
    return bool(poll.poll(0))


def test_pipe_is_readable_between_wake_and_clear() -> None:
    pipe = WakePipe()
    assert not is_readable(pipe)
    pipe.wake()
    pipe.wake()
    assert is_readable(pipe)
    pipe.clear()
    assert not is_readable(pipe)


def test_wake_does_not_block_when_the_pipe_is_full() -> None:
    pipe = WakePipe()
    for _ in range(70_000):  # A pipe holds 64 KiB.
        pipe.wake()
    assert is_readable(pipe)


@pytest.mark.posix("Windows uses a pair of sockets")
def test_pipe_is_unreachable_once_it_closes_a_descriptor(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread that reached it could write to a file that has reused the descriptor."""

    def close(descriptor: int) -> None:
        was_reachable.setdefault(descriptor, reference() is not None)
        os.close(descriptor)

    was_reachable: dict[int, bool] = {}
    pipe = WakePipe()
    reference, descriptor = weakref.ref(pipe), pipe.descriptor
    monkeypatch.setattr("posix.close", close)
    del pipe
    assert not was_reachable[descriptor]
