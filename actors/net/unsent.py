"""Counts, per connection, the bytes of replies that ZeroMQ has taken and not sent yet.

libzmq does not report this, and its high-water marks count messages, not bytes. But it reports when
it has released a message, and the messages of a connection leave in order. So some messages are
*marks*: when a mark has left, everything before it has left too. When a connection ends, all its
messages are released.
"""

from collections import deque
from typing import Protocol

from dkv.limits import CONNECTIONS_MAX, UNSENT_BYTES_OF_A_CLIENT_MAX, UNSENT_MARK_BYTES

_MESSAGE_BYTES = 256  # memory that a message takes beside its last frame


class Mark(Protocol):
    """A message that was given to ZeroMQ, as `zmq.MessageTracker` shows it."""

    @property
    def done(self) -> bool:
        """Whether ZeroMQ has released the message."""


class _Sent:
    """One connection. `since_mark`: bytes sent after the last mark. `marked`: bytes up to the last
    mark that are not known to have left."""

    __slots__ = ("marked", "marks", "since_mark")

    def __init__(self) -> None:
        self.since_mark = self.marked = 0
        self.marks: deque[tuple[Mark, int]] = deque()  # with the bytes since the one before

    def look(self) -> int:
        """Forget marks that have left. Returns the marked bytes that remain."""
        marks = self.marks
        while marks and marks[0][0].done:
            self.marked -= marks.popleft()[1]
        return self.marked


class Unsent:
    """The counts of all connections."""

    def __init__(self) -> None:
        self._lines: dict[bytes, _Sent] = {}
        self._lines_max = CONNECTIONS_MAX

    def add(self, client: bytes, size: int) -> bool:
        """Count a message whose last frame has `size` bytes. Returns whether it must be a mark;
        then call `mark` for it. A connection's first message is always a mark: the connection may
        have been forgotten, and then the mark stands for earlier messages too."""
        line = self._lines.get(client)
        if line is None:
            if len(self._lines) >= self._lines_max:
                self._forget()
            line = self._lines[client] = _Sent()
            line.since_mark = UNSENT_MARK_BYTES
        line.since_mark += size + _MESSAGE_BYTES
        return line.since_mark > UNSENT_MARK_BYTES

    def mark(self, client: bytes, mark: Mark) -> None:
        """Register the message that `add` asked for as a mark."""
        line = self._lines[client]
        line.marks.append((mark, line.since_mark))
        line.marked += line.since_mark
        line.since_mark = 0

    def drop(self, client: bytes) -> None:
        """Forget a connection that has ended."""
        self._lines.pop(client, None)

    def is_full(self, client: bytes, most: int = UNSENT_BYTES_OF_A_CLIENT_MAX) -> bool:
        """Whether this connection has at least `most` bytes unsent. By default: too many to send it
        anything large before it has taken some."""
        line = self._lines.get(client)
        return line is not None and line.marked >= most and line.look() >= most

    def _forget(self) -> None:
        """Forget connections without unsent marks, in case `drop` has missed ended ones. This must
        be rare: a mark costs several times as much as a plain message."""
        self._lines = {client: line for client, line in self._lines.items() if line.look()}
        self._lines_max = max(2 * len(self._lines), CONNECTIONS_MAX)
