"""Tracks Raft's asynchronous writes to the log.

Raft never waits for the disk. It sends numbered write requests to the log actor, which executes
them in order and responds with the sequence number of the last write that is durable.

Besides entries, term and vote, a write can store the highest committed index that each member has
acknowledged (`DiskAck`). Committed entries are never truncated. So if a member's log later ends
before that index, the member has lost data.
"""

from collections import deque

from msgspec import Struct

from dkv_actors.core.messages.address import Peer
from dkv_actors.core.messages.entries import Entry
from dkv_actors.core.messages.messages import DiskAck, Message, Persist


class WriteRequest(Message, frozen=True):
    """A `Persist` message, and the messages to send once it is durable.

    Raft does not know how to encode frames for other nodes. The consensus actor therefore encodes
    the messages, puts them into `persist`, and sends only that to the log actor.

    Attributes:
        persist: What to write.
        send_after_sync: The (recipient, message) pairs that depend on the write.
    """

    persist: Persist
    send_after_sync: tuple[tuple[Peer, Message], ...]


class UnconfirmedWrite(Struct):
    """A write that the log actor has not confirmed yet.

    Attributes:
        sequence: The sequence number of the write.
        last_index: The log is durable through this index once the write completes.
        started_us: When the write was requested.
        has_new_vote: Whether the write changes the term or the vote.
    """

    sequence: int
    last_index: int
    started_us: int
    has_new_vote: bool


class LogWriter:
    """What has been sent to the log actor, and what remains to be sent.

    Attributes:
        unwritten: The entries that were appended since the last write.
        sequence: The sequence number of the last write.
        term: The term in the last write.
        voted_for: The vote in the last write.
        commit_index: The commit index in the last write.
    """

    def __init__(
        self, term: int, voted_for: int, commit_index: int, acknowledged: tuple[DiskAck, ...]
    ) -> None:
        self.unwritten: list[Entry] = []
        self.sequence = 0
        self.term = term
        self.voted_for = voted_for
        self.commit_index = commit_index
        self._acknowledged = acknowledged
        self._pending: deque[UnconfirmedWrite] = deque()

    def add(self, entry: Entry) -> None:
        """Include an entry in the next write."""
        self.unwritten.append(entry)

    def update_acknowledged(self, acknowledged: tuple[DiskAck, ...]) -> bool:
        """Remember the members' acknowledged indexes, and return whether they must be written."""
        has_changed = acknowledged != self._acknowledged
        self._acknowledged = acknowledged
        return has_changed

    def start_write(
        self,
        *,
        now_us: int,
        last_index: int,
        term: int,
        voted_for: int,
        commit_index: int,
        truncate_from: int,
        send_after_sync: tuple[tuple[Peer, Message], ...],
        acknowledged: tuple[DiskAck, ...],
    ) -> WriteRequest:
        """Create the next write request, with all unwritten entries; see `Raft.persist`."""
        self.sequence += 1
        has_new_vote = term != self.term or voted_for != self.voted_for
        self.term = term
        self.voted_for = voted_for
        self.commit_index = commit_index
        self._pending.append(UnconfirmedWrite(self.sequence, last_index, now_us, has_new_vote))
        persist = Persist(
            sequence=self.sequence,
            truncate_from=truncate_from,
            entries=tuple(self.unwritten),
            term=term,
            voted_for=voted_for,
            commit_index=commit_index,
            send_after_sync=(),
            acknowledged=acknowledged,
        )
        self.unwritten.clear()
        return WriteRequest(persist, send_after_sync)

    def complete(self, sequence: int) -> list[UnconfirmedWrite]:
        """Remove and return the pending writes through `sequence`."""
        assert sequence <= self.sequence, (sequence, self.sequence)
        writes = []
        while self._pending and self._pending[0].sequence <= sequence:
            writes.append(self._pending.popleft())
        return writes

    def invalidate_after(self, index: int) -> None:
        """Keep the pending writes from confirming any entry after `index`.

        After a truncation, new entries reuse those indexes. The completion of an earlier write
        must not make the new entries count as durable (an ABA problem).
        """
        for write in self._pending:
            write.last_index = min(write.last_index, index)

    @property
    def is_writing_vote(self) -> bool:
        """Whether a new term or vote is on its way to the disk."""
        return any(write.has_new_vote for write in self._pending)
