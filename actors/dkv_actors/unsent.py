"""Counts the bytes of replies that ZeroMQ has taken and not sent yet.

libzmq does not report this, and its high-water marks count messages, not bytes. But it reports when
it has released a message, and the messages of a connection leave in order. So some messages are
*marks*: when a mark has left, everything before it has left too. When a connection ends, all its
messages are released.
"""

from collections import deque
from typing import Protocol

from dkv.limits import KIB, MAX_UNSENT_BYTES, MAX_UNSENT_BYTES_PER_CONNECTION
from dkv_actors.client_limiter import ClientLimiter

TRACKING_INTERVAL_BYTES = 64 * KIB  # between two marks; a mark costs several times as much as a plain message
_NAME_BYTES_MAX = MAX_UNSENT_BYTES // 4
_MESSAGE_BYTES = 256  # memory that a message takes beside its last frame


class Mark(Protocol):
    """A message that was given to ZeroMQ, as `zmq.MessageTracker` shows it."""

    @property
    def done(self) -> bool:
        """Whether ZeroMQ has released the message."""


class UnsentResponses:
    """The counts of all connections. The gateway writes the certificate name of each into `names`;
    others are not counted. Unless `is_crowded`, no connection is full; while it is, call `refresh`
    often."""

    def __init__(self) -> None:
        self.principals: dict[bytes, str] = {}
        self.is_congested = False
        self._since_mark: dict[bytes, int] = {}
        self._marks: dict[bytes, deque[tuple[Mark, str, int]]] = {}  # with name and bytes
        self._shares = ClientLimiter(
            "unread replies",
            connection=MAX_UNSENT_BYTES_PER_CONNECTION,
            principal=_NAME_BYTES_MAX,
            node=MAX_UNSENT_BYTES,
            admits_light_users=True,
        )

    def add(self, client: bytes, size: int) -> bool:
        """Count a message whose last frame has `size` bytes. Returns whether it must be a mark;
        then call `mark` for it."""
        if client not in self.principals:
            return False
        self._since_mark[client] = size = self._since_mark.get(client, 0) + size + _MESSAGE_BYTES
        return size > TRACKING_INTERVAL_BYTES

    def track(self, client: bytes, mark: Mark) -> None:
        """Register the message that `add` asked for as a mark."""
        name = self.principals[client]
        size = self._since_mark.pop(client)
        self._marks.setdefault(client, deque()).append((mark, name, size))
        self._shares.add(client, name, size)
        self.is_congested = self._shares.total >= MAX_UNSENT_BYTES_PER_CONNECTION

    def drop(self, client: bytes) -> None:
        """Forget a connection that has ended."""
        self.principals.pop(client, "")
        self._since_mark.pop(client, 0)
        for _mark, name, size in self._marks.pop(client, ()):
            self._shares.add(client, name, -size)

    def is_full(self, client: bytes) -> bool:
        """Whether a connection must get nothing large now, because it has too much unsent, or its
        name or the node has."""
        if not self.is_congested:
            return False
        self._release(client)
        return bool(self._shares.rejection_reason(client, self.principals.get(client, "")))

    def is_blocked(self, client: bytes) -> bool:
        """Whether a connection must not even get small replies: it is full, and has twice its own
        limit unsent, or an equal part of the node's."""
        if not self.is_full(client) or client not in self._marks:
            return False
        most = min(2 * MAX_UNSENT_BYTES_PER_CONNECTION, MAX_UNSENT_BYTES // 2 // len(self._marks))
        return self._shares.connection_usage(client) >= most

    def evict(self, name: str) -> list[bytes]:
        """Forget and return the connections of a user that the caller must close.

        Refusing requests does not bound the memory, because a refusal is a response too. So a user
        that exceeds its limit by half loses the connections that hold most, down to the limit.
        """
        shares = self._shares
        limit = _NAME_BYTES_MAX if name else MAX_UNSENT_BYTES
        if shares.principal_usage(name) < limit + limit // 2:
            return []
        self.refresh()
        clients = [client for client in self._marks if self.principals[client] == name]
        evicted = []
        for client in sorted(clients, key=shares.connection_usage, reverse=True):
            if shares.principal_usage(name) <= limit:
                break
            self.drop(client)
            evicted.append(client)
        return evicted

    def refresh(self) -> None:
        """Note what all connections have taken."""
        for client in list(self._marks):
            self._release(client)
        self.is_congested = self._shares.total >= MAX_UNSENT_BYTES_PER_CONNECTION

    def _release(self, client: bytes) -> None:
        marks = self._marks.get(client)
        while marks and marks[0][0].done:
            _mark, name, size = marks.popleft()
            self._shares.add(client, name, -size)
        if not marks:
            self._marks.pop(client, None)
