"""The pipe with which threads wake each other."""

import os
import weakref

import pytest

from dkv._host.polling import WakePipe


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
