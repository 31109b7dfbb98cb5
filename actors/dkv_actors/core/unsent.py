"""Tracks the bytes of responses that are queued in ZeroMQ because clients read them too slowly.

libzmq does not report this number, and its high-water marks count messages, not bytes. It can
report when it has released a particular message, though, and each connection sends in order. So the
node tracks an occasional message: once that is released, so is everything before it. Closing a
connection releases all its messages.

Limits apply per connection, per principal and per node.
"""

from collections import deque
from typing import NamedTuple, Protocol

from dkv._limits import KIB, MIB
from dkv_actors.core.client_limiter import ClientLimiter
from dkv_actors.core.messages.messages import Backpressure

# Unsent responses. Above these limits, reads wait. One principal may use a quarter of the total.
MAX_UNSENT_BYTES_PER_CONNECTION = 8 * MIB
MAX_UNSENT_BYTES = 256 * MIB

TRACKING_INTERVAL_BYTES = 64 * KIB  # A tracked message costs several times as much as a plain one.
_MAX_BYTES_PER_PRINCIPAL = MAX_UNSENT_BYTES // 4
_MESSAGE_OVERHEAD_BYTES = 256


class Tracker(Protocol):
    """The part of `zmq.MessageTracker` that this module needs."""

    @property
    def done(self) -> bool:
        """Whether ZeroMQ has released the message."""


class _Segment(NamedTuple):
    """Consecutive responses on one connection, the last of which is tracked."""

    tracker: Tracker
    principal: str
    size: int


class UnsentResponses:
    """The unsent bytes of all client connections, which are identified by their routing ids.

    Attributes:
        principals: The principal to charge for each connection. The gateway fills this in, and
            connections without an entry are not counted.
        is_congested: Whether any connection may be full. While it is set, call `refresh` often.
        has_changed: Whether the counts have changed since the last `update_backpressure`.
    """

    def __init__(self) -> None:
        self.principals: dict[bytes, str] = {}
        self.is_congested = False
        self.has_changed = False
        self._backpressure = Backpressure()
        self._untracked_bytes: dict[bytes, int] = {}
        self._segments: dict[bytes, deque[_Segment]] = {}
        self._limiter = ClientLimiter(
            "unread responses",
            connection=MAX_UNSENT_BYTES_PER_CONNECTION,
            principal=_MAX_BYTES_PER_PRINCIPAL,
            node=MAX_UNSENT_BYTES,
            admits_light_users=True,  # Principals that use very little may exceed the node's limit.
        )

    def add(self, client: bytes, size: int) -> bool:
        """Count a message of `size` bytes, and return whether the caller must `track` it."""
        if client not in self.principals:
            return False
        untracked_bytes = self._untracked_bytes.get(client, 0) + size + _MESSAGE_OVERHEAD_BYTES
        self._untracked_bytes[client] = untracked_bytes
        return untracked_bytes > TRACKING_INTERVAL_BYTES

    def track(self, client: bytes, tracker: Tracker) -> None:
        """Register the tracker of the message for which `add` has just returned True."""
        self._release(client)
        principal = self.principals[client]
        size = self._untracked_bytes.pop(client)
        self._segments.setdefault(client, deque()).append(_Segment(tracker, principal, size))
        self._charge(client, principal, size)
        self.is_congested = self._limiter.total >= MAX_UNSENT_BYTES_PER_CONNECTION

    def drop(self, client: bytes) -> None:
        """Forget a closed connection."""
        self.principals.pop(client, "")
        self._untracked_bytes.pop(client, 0)
        for segment in self._segments.pop(client, ()):
            self._charge(client, segment.principal, -segment.size)

    def is_full(self, client: bytes) -> bool:
        """Return whether the connection, its principal or the node has reached its limit.

        A full connection must not be sent large responses.
        """
        if not self.is_congested:
            return False
        self._release(client)
        return bool(self._limiter.rejection_reason(client, self.principals.get(client, "")))

    def is_blocked(self, client: bytes) -> bool:
        """Return whether the connection must not even be sent small responses.

        This applies only to a full connection, once its unsent bytes reach either of two
        thresholds. One is twice the limit per connection. The other is half the node's limit,
        divided by the number of connections that have unsent responses.
        """
        if not self.is_full(client) or client not in self._segments:
            return False
        equal_share = MAX_UNSENT_BYTES // 2 // len(self._segments)
        limit = min(2 * MAX_UNSENT_BYTES_PER_CONNECTION, equal_share)
        return self._limiter.connection_usage(client) >= limit

    def evict(self, principal: str) -> list[bytes]:
        """Forget and return the connections of a principal that the caller must close.

        Rejecting requests does not bound memory, because a rejection is a response too. So a
        principal that exceeds its limit by half loses its most backlogged connections, until it
        is back within the limit.
        """
        limiter = self._limiter
        limit = _MAX_BYTES_PER_PRINCIPAL if principal else MAX_UNSENT_BYTES
        if limiter.principal_usage(principal) < limit + limit // 2:
            return []
        self.refresh()
        clients = [client for client in self._segments if self.principals[client] == principal]
        evicted = []
        for client in sorted(clients, key=limiter.connection_usage, reverse=True):
            if limiter.principal_usage(principal) <= limit:
                break
            self.drop(client)
            evicted.append(client)
        return evicted

    def refresh(self) -> None:
        """Deduct everything that ZeroMQ has sent in the meantime."""
        for client in list(self._segments):
            self._release(client)
        self.is_congested = self._limiter.total >= MAX_UNSENT_BYTES_PER_CONNECTION

    def update_backpressure(self) -> Backpressure | None:
        """Return a message that lists the full connections, or None if the list is unchanged."""
        self.has_changed = False
        previous = self._backpressure
        self._backpressure = Backpressure(
            clients=self._limiter.rejected_connections(),
            principals=self._limiter.rejected_principals(),
            everyone=self._limiter.is_exhausted,
        )
        return self._backpressure if self._backpressure != previous else None

    def _charge(self, client: bytes, principal: str, size: int) -> None:
        self._limiter.add(client, principal, size)
        self.has_changed = True

    def _release(self, client: bytes) -> None:
        segments = self._segments.get(client)
        while segments and segments[0].tracker.done:
            segment = segments.popleft()
            self._charge(client, segment.principal, -segment.size)
        if not segments:
            self._segments.pop(client, None)
