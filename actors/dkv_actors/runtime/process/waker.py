"""Lets other threads interrupt the event loop's poll (the self-pipe trick)."""

import socket
from contextlib import suppress

_READ_BYTES = 4_096


class Waker:
    """A file descriptor that becomes readable on request.

    This is a plain socket pair, because every ZeroMQ socket adds four system calls to each poll.
    """

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)

    def fileno(self) -> int:
        """Return the file descriptor to poll."""
        return self._reader.fileno()

    def wake(self) -> None:
        """Make the descriptor readable, without blocking. Any thread may call this."""
        # If the buffer is full, the descriptor is readable anyway. After `close`, nobody waits.
        with suppress(OSError):
            self._writer.send(b"\0")

    def clear(self) -> None:
        """Consume pending wakeups. Call this only when the descriptor is readable."""
        self._reader.recv(_READ_BYTES)

    def close(self) -> None:
        """Close both sockets."""
        self._writer.close()
        self._reader.close()
