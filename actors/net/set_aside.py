"""Holds the large messages of clients, so that small ones do not wait for them.

A ROUTER takes one message of each connection in turn, whatever its size. A message of a thousand
operations takes a node hundreds of times as long as a single put, so a hundred bulk writers would
delay every other client by seconds. The client port therefore reads on, and sets large messages
aside. The later messages of such a connection follow them, so that their order is kept.

What is set aside still counts as unread (`actors/net/unread.py`), which limits its memory.
"""

from collections import OrderedDict, deque

from actors.net.connections import Connection
from actors.net.mailbox import Budget
from dkv.messages import FromClient


class SetAside:
    """The messages of each connection, in order. `Connection.set_aside` counts their bytes."""

    def __init__(self) -> None:
        self._lines: OrderedDict[Connection, deque[bytes]] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._lines)

    def add(self, connection: Connection, frame: bytes) -> None:
        if frame:  # an empty one gets no answer
            self._lines.setdefault(connection, deque()).append(frame)
            connection.set_aside += len(frame)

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
                connection.set_aside -= len(frame)
                if line:
                    self._lines[connection] = line
        return letters
