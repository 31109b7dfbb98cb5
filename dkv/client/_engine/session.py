"""Sequence numbers with which the cluster deduplicates retried writes (Raft thesis §6.3).

A client has at most one session, and the cluster executes each of its sequence numbers only once.
The cluster must remember a write's response until the client has received it, so the number and
size of in-flight writes are limited to a window.

Writes in flight may execute in any order, even after their callers have stopped waiting. A barrier
marks the writes so far. A cleanup that waits until the window has passed it announces a higher
`lowest_sequence`, after which the cluster rejects those writes as stale.

Waiting for the grant of a lease before revoking it would miss a grant that times out. Holding back
all new writes, and not just the cleanup, would make them time out in turn on a slow cluster.
"""

from dkv._limits import CLIENT_WINDOW_BYTES, SEQUENCE_WINDOW


class SessionSequence:
    """Allocates a session's sequence numbers, and tracks which are in flight.

    Attributes:
        id: The session id, or 0 if there is no session.
    """

    def __init__(self) -> None:
        self.id = 0
        self._next_sequence = 1
        # Maps the first sequence number of each in-flight message to its size, in ascending order.
        self._in_flight: dict[int, int] = {}
        self._in_flight_bytes = 0
        # Barriers count on across sessions, so that one from an ended session has been passed.
        self._barrier_offset = 0
        self._last_used_us = 0
        self._ttl_us = 0

    def begin(self, session_id: int, ttl_us: int, now_us: int) -> None:
        """Switch to a new session, which expires `ttl_us` after its last use."""
        self.end()
        self.id = session_id
        self._ttl_us = ttl_us
        self._last_used_us = now_us

    def end(self) -> None:
        """Forget the session. Its writes no longer count as in flight, or hold others back."""
        self.id = 0
        self._barrier_offset += self._next_sequence
        self._next_sequence = 1
        self._in_flight.clear()
        self._in_flight_bytes = 0

    def is_usable(self, now_us: int) -> bool:
        """Return whether new writes can rely on the session not having expired.

        That is the case if a write is in flight, or if the session was used within half its TTL.
        """
        if not self.id:
            return False
        return bool(self._in_flight) or now_us - self._last_used_us < self._ttl_us // 2

    @property
    def lowest_sequence(self) -> int:
        """The lowest sequence number in flight, or the next number if none is in flight."""
        return next(iter(self._in_flight), self._next_sequence)

    @property
    def barrier(self) -> int:
        """A positive number that marks the writes so far."""
        return self._barrier_offset + self._next_sequence

    def has_passed(self, barrier: int) -> bool:
        """Return whether each write before a barrier executes before a new one, or never."""
        return not self._in_flight or self._barrier_offset + self.lowest_sequence >= barrier

    def allocate(self, count: int, now_us: int, size: int = 0) -> int:
        """Allocate consecutive sequence numbers for a message.

        Args:
            count: The number of writes in the message.
            now_us: The monotonic time.
            size: The total size of the writes, in bytes.

        Returns:
            The first sequence number, or 0 if the window is full.
        """
        first_sequence = self._next_sequence
        if first_sequence + count - self.lowest_sequence > SEQUENCE_WINDOW:
            return 0
        if self._in_flight and self._in_flight_bytes + size > CLIENT_WINDOW_BYTES:
            return 0
        self._next_sequence = first_sequence + count
        self._in_flight[first_sequence] = size
        self._in_flight_bytes += size
        self._last_used_us = now_us
        return first_sequence

    def release(self, first_sequence: int) -> None:
        """Remove the message that starts at sequence number `first_sequence` from the window."""
        self._in_flight_bytes -= self._in_flight.pop(first_sequence, 0)
