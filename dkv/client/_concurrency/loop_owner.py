"""Decide whether an event loop can take an `AsyncClient` over from another."""

import asyncio
import weakref

from dkv._compat.gevent import unpatched
from dkv._errors import Code, Rejected


class _ThreadMarker:
    """Exists for as long as its thread. Unlike a thread's id, it is never reused."""


_thread_state = unpatched("_thread", "_local")()


def _current_marker() -> _ThreadMarker:
    marker: _ThreadMarker = vars(_thread_state).setdefault("marker", _ThreadMarker())
    return marker


class LoopOwner:
    """An event loop that uses a client. Create this object on the thread that runs the loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thread = weakref.ref(_current_marker())

    def check_finished(self) -> None:
        """Raise `Rejected` if the loop may run or be closed while the caller takes over.

        That it has stopped proves nothing, because its thread can resume it at any moment.
        `asyncio.run` does so several times before it closes the loop.
        """
        if self._loop.is_running():
            detail = ""
        elif self._loop.is_closed() or self._thread() in (None, _current_marker()):
            return
        else:
            detail = ", which its thread has not closed yet"
        raise Rejected(
            Code.CONNECTION_LOST,
            f"this AsyncClient is in use by another event loop{detail}; create one client per "
            "loop, or share a `Client` between threads",
        )
