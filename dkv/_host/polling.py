"""Wait for sockets to become readable, and interrupt that wait from another thread.

POSIX systems use poll(2), because select(2) fails for descriptors above 1023. Windows has only
`select`, which accepts nothing but sockets, and at most 512 in one call. That is enough for the
connections of one client, so clients must not share a `Poll`.
"""

import select
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol
lazy import selectors

# The function of the `select` module on which polling is based. Callers look it up themselves,
# because only they know whether to use gevent's replacement.
POLL_FUNCTION = "select" if sys.platform == "win32" else "poll"
POLLIN = 1
# A waiting thread rechecks its condition at least this often, even without a wakeup. On Windows,
# Ctrl-C interrupts neither `select` nor the wait for a lock, so this is also its longest delay.
MAX_SLEEP_S = 0.1 if sys.platform == "win32" else 1.0
# On Windows, gevent warns of a timer that is shorter than this.
MIN_SLEEP_S = 0.001


class Poll(Protocol):
    """The part of `select.poll` that is available on every platform."""

    def register(self, descriptor: int, events: int, /) -> None:
        """Add a descriptor. `events` must be `POLLIN`."""

    def poll(self, timeout_ms: float | None, /) -> list[tuple[int, int]]:
        """Return the ready descriptors and their events. This may return before the timeout."""


def wait_for_reader_exit(pipe: int) -> bool:
    """Block until nobody reads a pipe. Return False at once on Windows, which cannot tell."""
    has_exited = False
    if sys.platform != "win32":
        # Linux reports POLLERR, and macOS POLLHUP.
        closed_events = select.POLLERR | select.POLLHUP
        poll = select.poll()
        poll.register(pipe, closed_events)
        has_exited = any(events & closed_events for _pipe, events in poll.poll())
    return has_exited


if sys.platform == "win32":
    import _socket
    import socket

    class _SelectPoll:
        def __init__(self, poll_function: Any) -> None:
            self._select = poll_function
            self._descriptors: list[int] = []

        def register(self, descriptor: int, _events: int, /) -> None:
            self._descriptors.append(descriptor)

        def poll(self, timeout_ms: float | None, /) -> list[tuple[int, int]]:
            timeout_s = None if timeout_ms is None else min(timeout_ms / 1_000, MAX_SLEEP_S)
            readable, _writable, _failed = self._select(self._descriptors, [], [], timeout_s)
            return [(descriptor, POLLIN) for descriptor in readable]

    class _PipeEnd(_socket.socket):
        """A socket that gevent does not patch, and that is closed silently when it is freed."""

        def __del__(self) -> None:
            self.close()

    class WakePipe:
        """A socket pair with which other threads interrupt a thread that polls `descriptor`."""

        def __init__(self) -> None:
            ends = [_PipeEnd(fileno=end.detach()) for end in socket.socketpair()]
            for end in ends:
                end.setblocking(False)
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._reader, self._writer = ends
            self.descriptor = self._reader.fileno()

        def wake(self) -> None:
            """Make `descriptor` readable."""
            with suppress(BlockingIOError):
                self._writer.send(b"\0")

        def clear(self) -> None:
            """Discard pending wakeups."""
            with suppress(BlockingIOError):
                self._reader.recv(4_096)

    def create_poll(poll_function: Any) -> Poll:
        """Return an empty `Poll` that uses the given `POLL_FUNCTION`."""
        return _SelectPoll(poll_function)

    def create_selector(poll_function: Any) -> selectors.BaseSelector:
        """Return a selector for asyncio that uses the given `POLL_FUNCTION`."""

        class Selector(selectors.SelectSelector):
            _select = staticmethod(poll_function)

        return Selector()

else:
    # A test may replace the functions of `os` with a fake file system, whose pipes `poll` ignores.
    import posix

    class _Descriptors(tuple[int, ...]):
        """File descriptors that are closed when this is freed.

        Their owner must not have a `__del__` for that. It would run before weak references to the
        owner are cleared, so another thread could still write to a closed or reused descriptor.
        """

        def __del__(self) -> None:
            for descriptor in self:
                posix.close(descriptor)

    class WakePipe:
        """A self-pipe with which other threads interrupt a thread that polls `descriptor`."""

        def __init__(self) -> None:
            self._descriptors = _Descriptors(posix.pipe())
            self.descriptor, self._write_descriptor = self._descriptors
            for descriptor in self._descriptors:
                posix.set_blocking(descriptor, False)

        def wake(self) -> None:
            """Make `descriptor` readable."""
            # If the pipe is full, the polling thread will wake up anyway.
            with suppress(BlockingIOError):
                posix.write(self._write_descriptor, b"\0")

        def clear(self) -> None:
            """Discard pending wakeups."""
            with suppress(BlockingIOError):
                posix.read(self.descriptor, 4_096)

    def create_poll(poll_function: Callable[[], Poll]) -> Poll:
        """Return an empty `Poll` that uses the given `POLL_FUNCTION`."""
        return poll_function()

    def create_selector(poll_function: Any) -> selectors.BaseSelector:
        """Return a selector for asyncio that uses the given `POLL_FUNCTION`."""

        class Selector(selectors.PollSelector):
            _selector_cls = poll_function

        return Selector()
