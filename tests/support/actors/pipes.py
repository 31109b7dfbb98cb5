"""Fake client connections for testing backpressure from clients that read slowly.

A node counts each client's queued response bytes in `UnsentResponses`.
"""

from collections import deque

from dkv_actors.core.unsent import UnsentResponses


class FakeTracker:
    """Replaces `zmq.MessageTracker`."""

    def __init__(self) -> None:
        self.done = False


class Pipe:
    """A connection's send queue, which reports to `UnsentResponses` as a node's socket does."""

    def __init__(self, unsent: UnsentResponses, client: bytes) -> None:
        self._unsent = unsent
        self._client = client
        # Only connections with a known user (principal) are counted. `client` is a routing id.
        unsent.principals.setdefault(client, "")
        self._messages: deque[tuple[int, FakeTracker]] = deque()
        self.size = 0  # The number of queued bytes.

    def send(self, size: int) -> None:
        """Queue a response of `size` bytes."""
        tracker = FakeTracker()
        # `add` asks for a tracker only once enough untracked bytes have accumulated.
        if self._unsent.add(self._client, size):
            self._unsent.track(self._client, tracker)
        self._messages.append((size, tracker))
        self.size += size

    def take(self, messages: int) -> None:
        """Have the client receive up to this many responses."""
        for _ in range(min(messages, len(self._messages))):
            size, tracker = self._messages.popleft()
            tracker.done = True
            self.size -= size

    def take_all(self) -> None:
        self.take(len(self._messages))
