"""Sequence numbers for writes. The cluster executes each number of a session only once.

A client has at most one session. This module knows its id, the next sequence number, and which
messages have no answer yet.
"""

from dkv.limits import CLIENT_WINDOW_BYTES, SEQUENCE_WINDOW


class SessionSequence:
    """`id` is 0 while there is no session."""

    def __init__(self) -> None:
        self.id = 0
        self._next_sequence = 1
        self._in_flight: dict[int, int] = {}  # bytes by the first sequence of a message, in order
        self._in_flight_bytes = 0
        self._last_used_us = 0
        self._ttl_us = 0

    def begin(self, session_id: int, ttl_us: int, now_us: int) -> None:
        """Use the new session with this id. The cluster ends it `ttl_us` after its last use."""
        self.id = session_id
        self._ttl_us = ttl_us
        self._last_used_us = now_us
        self._next_sequence = 1
        self._in_flight.clear()
        self._in_flight_bytes = 0

    def is_usable(self, now_us: int) -> bool:
        """Whether the cluster certainly still has the session: a write has no answer yet, or it was
        used within half its lifetime."""
        if not self.id:
            return False
        return bool(self._in_flight) or now_us - self._last_used_us < self._ttl_us // 2

    @property
    def lowest(self) -> int:
        """The lowest sequence of a message without an answer; with none, the next one."""
        return next(iter(self._in_flight), self._next_sequence)

    def allocate(self, count: int, now_us: int, size: int = 0) -> int:
        """Return the first sequence of the next message, which has `count` writes of `size` bytes
        in all, or 0 if too many writes or bytes have no answer yet."""
        first = self._next_sequence
        if first + count - self.lowest > SEQUENCE_WINDOW:
            return 0
        if self._in_flight and self._in_flight_bytes + size > CLIENT_WINDOW_BYTES:
            return 0
        self._next_sequence = first + count
        self._in_flight[first] = size
        self._in_flight_bytes += size
        self._last_used_us = now_us
        return first

    def release(self, first: int) -> None:
        """Note that a message needs no answer any more."""
        self._in_flight_bytes -= self._in_flight.pop(first, 0)
