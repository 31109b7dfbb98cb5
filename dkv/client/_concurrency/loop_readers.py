"""Call back on an event loop when a socket is readable, even if the loop has no `add_reader`.

asyncio's default loop on Windows lacks that method. There, a helper thread waits for the sockets
and tells the loop which of them are readable. The sockets are still read only on the loop.

`SelectorEventLoop` cannot be required: it runs no subprocesses, and frameworks choose the loop.
Each client has its own thread, because `select` accepts only 512 sockets. Overlapped reads would
bind a socket to one loop for good.
"""

import asyncio
from _queue import SimpleQueue
from collections.abc import Callable

from dkv._compat.gevent import start_thread, unpatched
from dkv._host.polling import POLL_FUNCTION, POLLIN, WakePipe, create_poll


class LoopReaders:
    """The descriptors that an event loop watches for one client."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thread: _PollThread | None = None

    def add(self, descriptor: int, callback: Callable[[], None]) -> None:
        """Call `callback` on the loop whenever the descriptor is readable."""
        try:
            self._loop.add_reader(descriptor, callback)
        except NotImplementedError:
            self._thread = self._thread or _PollThread(self._loop)
            self._thread.callbacks[descriptor] = callback
            self._thread.wake_pipe.wake()

    def remove(self, *descriptors: int) -> None:
        """Stop watching descriptors, which may then be closed."""
        if thread := self._thread:
            for descriptor in descriptors:
                del thread.callbacks[descriptor]
            if not thread.callbacks:
                self._thread = None
                thread.stop()
            thread.wake_pipe.wake()
        elif not self._loop.is_closed():
            for descriptor in descriptors:
                self._loop.remove_reader(descriptor)


class _PollThread:
    """Polls descriptors for a loop. It uses no lock, because finalizers remove descriptors too.

    Attributes:
        callbacks: The callback of each descriptor.
        wake_pipe: Must be woken after `callbacks` has changed, and after `stop`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.callbacks: dict[int, Callable[[], None]] = {}
        self.wake_pipe = WakePipe()
        self._poll_function = unpatched("select", POLL_FUNCTION)
        self._dispatched: SimpleQueue[None] = SimpleQueue()
        self._is_stopped = False
        start_thread(self._run)

    def stop(self) -> None:
        self._is_stopped = True
        self._dispatched.put(None)

    def _run(self) -> None:
        while not self._is_stopped:
            if ready := self._poll():
                try:
                    self._loop.call_soon_threadsafe(self._dispatch, ready)
                except RuntimeError:  # The loop is closed.
                    return
                # The descriptors stay readable until the loop has run the callbacks.
                self._dispatched.get()

    def _poll(self) -> list[int]:
        callbacks = self.callbacks.copy()
        poll = create_poll(self._poll_function)
        for descriptor in (self.wake_pipe.descriptor, *callbacks):
            poll.register(descriptor, POLLIN)
        try:
            ready = [descriptor for descriptor, _event in poll.poll(None)]
        except OSError:
            if callbacks == self.callbacks:
                raise
            return []  # A descriptor has been removed and closed since the copy was made.
        if self.wake_pipe.descriptor in ready:
            ready.remove(self.wake_pipe.descriptor)
            self.wake_pipe.clear()
        return ready

    def _dispatch(self, ready: list[int]) -> None:
        try:
            for descriptor in ready:
                if callback := self.callbacks.get(descriptor):
                    callback()
        finally:
            self._dispatched.put(None)
