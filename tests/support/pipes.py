"""Client connections without sockets: what a node has sent, and what the client has received."""

from collections import deque

from dkv_actors.unsent import UnsentResponses


class FakeTracker:
    """Stands for ZeroMQ's tracker of a message."""

    def __init__(self) -> None:
        self.done = False


class Pipe:
    """One connection, used as the client port uses `unsent`."""

    def __init__(self, unsent: UnsentResponses, client: bytes) -> None:
        self._unsent = unsent
        self._client = client
        unsent.principals.setdefault(client, "")
        self._messages: deque[tuple[int, FakeTracker]] = deque()
        self.size = 0

    def send(self, size: int) -> None:
        mark = FakeTracker()
        if self._unsent.add(self._client, size):
            self._unsent.track(self._client, mark)
        self._messages.append((size, mark))
        self.size += size

    def take(self, messages: int) -> None:
        for _ in range(min(messages, len(self._messages))):
            size, mark = self._messages.popleft()
            mark.done = True
            self.size -= size

    def take_all(self) -> None:
        self.take(len(self._messages))
