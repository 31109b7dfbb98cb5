"""Holds the large messages of clients, so that small ones do not wait for them.

A ROUTER takes one message of each connection in turn, whatever its size. A message of a thousand
operations takes a node hundreds of times as long as a single put, so a hundred bulk writers would
delay every other client by seconds. The client port therefore reads on, and sets large messages
aside. The later messages of such a connection follow them, so that their order is kept.

A connection may have its window set aside, or its share if many have something. The gateway answers
further messages with `busy`, which costs it next to nothing. So the port reads as fast as clients
send, and one that ignores the window is slowed down, not ended (`actors/net/unread.py`).
"""

from collections import OrderedDict, deque

from actors.net.connections import Connection
from actors.net.mailbox import Budget
from dkv.limits import CLIENT_WINDOW_BYTES, SET_ASIDE_BYTES_MAX
from dkv.messages import FromClient

_FRAME_BYTES = 64  # memory that a frame takes beside its content


class SetAside:
    """The messages of each connection, in order. `Connection.set_aside` counts their bytes."""

    def __init__(self) -> None:
        self._lines: OrderedDict[Connection, deque[bytes]] = OrderedDict()
        self._bytes = 0

    def __bool__(self) -> bool:
        return bool(self._lines)

    def add(self, connection: Connection, frame: bytes) -> bool:
        """Returns False if there is no room for the message. The shares add up to half of the room,
        so that the first message of another connection finds some."""
        share = min(CLIENT_WINDOW_BYTES, SET_ASIDE_BYTES_MAX // (2 * len(self._lines) + 2))
        if connection.set_aside > share or self._bytes >= SET_ASIDE_BYTES_MAX:
            return False
        self._lines.setdefault(connection, deque()).append(frame)
        self._count(connection, len(frame) + _FRAME_BYTES)
        return True

    def _count(self, connection: Connection, size: int) -> None:
        connection.set_aside += size
        self._bytes += size

    def take(self, budget: Budget) -> list[FromClient]:
        """Remove and return messages, one of each connection in turn: at least one, however small
        `budget` is. Those of ended connections are dropped, because nobody waits for them."""
        letters: list[FromClient] = []
        size = 0
        while self._lines and not (letters and budget.is_spent(len(letters), size)):
            connection, line = self._lines.popitem(last=False)
            if connection.is_open:
                frame = line.popleft()
                letters.append(FromClient(connection.id, connection.user, frame))
                size += len(frame)
                self._count(connection, -len(frame) - _FRAME_BYTES)
                if line:
                    self._lines[connection] = line
            else:
                self._count(connection, -connection.set_aside)
        return letters
