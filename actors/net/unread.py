"""Limits the memory that unread messages take: connections that send too fast are paused.

libzmq reads everything that arrives into memory, without a limit (`Port` says why), and does not
tell how much that is. But the kernel counts the bytes received on a connection, and the port counts
the bytes that it reads. The difference is unread, and so is what the port has only set aside. A
connection with too much of it is *paused*: the kernel accepts no more data from it, so its sender
waits, as with any slow receiver. The port continues to read.

If nothing is read from a paused connection for many checks, it has sent only part of a message that
is larger than the limit. The rest could never arrive, so the connection is ended.

All of this runs on the ZAP handler's thread.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from actors.net.connections import Connection
from actors.net.descriptors import Traffic
from dkv.limits import KIB, MIB, MS, SECOND, UNREAD_BYTES_MAX, UNREAD_BYTES_OF_A_CONNECTION_MAX

_PAUSE_US = 50 * MS  # at least, between two checks
_SHARE = 10  # checks take at most 1/10 of the thread's time
_GROWTH_BYTES = 8 * MIB  # connections are checked only if the process has grown by so much
_CROWDED_BYTES = 64 * KIB  # unread per connection, while all together have too much
_LOOKS_MAX = 100  # checks of a paused connection from which nothing is read; then it is ended
# The port never sees heartbeats: 42 bytes, one per second. libzmq answers each with 40 bytes.
_HEARTBEATS_BYTES = 64  # per second, at most
_HANDSHAKE_BYTES = 1_024  # at most


class Verdicts(NamedTuple):
    pause: list[Connection]
    resume: list[Connection]
    end: list[Connection]


class _Received:
    """The counts of one connection at its last check (`looked_us`). `spare`: received bytes that
    were not part of messages. `looks`: checks since the port last read something."""

    __slots__ = ("acked", "is_paused", "looked_us", "looks", "read", "spare")

    def __init__(self, since_us: int) -> None:
        self.is_paused = False
        self.acked = self.looks = self.read = 0
        self.spare = _HANDSHAKE_BYTES
        self.looked_us = since_us

    def look(self, traffic: Traffic, connection: Connection, now_us: int) -> int:
        """Update the counts, and return how many bytes are unread."""
        read, set_aside = connection.read, connection.set_aside
        unread = traffic.received - read - self.spare
        answered = (traffic.acked - self.acked) * 17 // 16
        heartbeats = min(_HEARTBEATS_BYTES * (now_us - self.looked_us) // SECOND, answered)
        explained = min(unread, heartbeats)
        self.spare += explained
        self.looks = self.looks + 1 if read == self.read and not set_aside else 0
        self.acked, self.read, self.looked_us = traffic.acked, read, now_us
        return unread - explained + set_aside


class Unread:
    """`traffic` returns the kernel's counts for a descriptor. `resident` returns the memory of the
    process in bytes, or 0 if it is unknown. Connections are checked only when that grows, because a
    check takes 10 µs per connection."""

    def __init__(self, traffic: Callable[[int], Traffic], resident: Callable[[], int]) -> None:
        self._traffic, self._resident = traffic, resident
        self._lines: dict[Connection, _Received] = {}
        self._normal = 0  # bytes of the process when little was unread
        self._is_calm = True
        self._due_us = 0

    def is_due(self, now_us: int) -> bool:
        """Whether the connections must be checked now."""
        if now_us < self._due_us:
            return False
        self._due_us = now_us + _PAUSE_US
        resident = self._resident()
        self._normal = min(self._normal, resident)
        has_grown = not resident or resident > self._normal + _GROWTH_BYTES
        return has_grown or not self._is_calm

    def look(self, connections: Iterable[Connection], now_us: int) -> Verdicts:
        """Check all connections, and return which ones to pause, resume and end."""
        before = self._lines
        self._lines = {each: before.get(each) or _Received(each.since_us) for each in connections}
        found = [
            (each, line, line.look(self._traffic(each.descriptor), each, now_us))
            for each, line in self._lines.items()
        ]
        total = sum(unread for _each, _line, unread in found)
        is_crowded = total > UNREAD_BYTES_MAX
        most = _CROWDED_BYTES if is_crowded else UNREAD_BYTES_OF_A_CONNECTION_MAX
        verdicts = Verdicts([], [], [])
        for connection, line, unread in found:
            if line.is_paused:
                if unread <= most // 2:
                    line.is_paused = False
                    verdicts.resume.append(connection)
                elif line.looks > _LOOKS_MAX:
                    verdicts.end.append(connection)
            elif unread > most:
                line.is_paused, line.looks = True, 0
                verdicts.pause.append(connection)
        self._is_calm = total < _GROWTH_BYTES and not any(x.is_paused for x in self._lines.values())
        if self._is_calm:
            self._normal = self._resident()
        return verdicts

    def took(self, began_us: int, now_us: int) -> None:
        """Set the time of the next check from how long this one took, so that thousands of
        connections are checked less often."""
        self._due_us = max(self._due_us, now_us + (_SHARE - 1) * (now_us - began_us))
