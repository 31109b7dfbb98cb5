"""Appends the compactions of the key history that the state machine asks for."""

from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.payloads import pack_batch
from dkv_actors.core.raft import proposals
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Leader


class CompactionProposer:
    """Appends each compaction once per term. If the entry is lost, the next leader repeats it."""

    def __init__(self, raft: Raft, leader: Leader) -> None:
        self._raft = raft
        self._leader = leader
        self._last_requests: tuple[bytes, ...] = ()

    def propose(self, requests: tuple[bytes, ...]) -> None:
        """Append the packed requests of a `Durable`, unless they are those of the last call."""
        if requests and requests != self._last_requests:
            # No client waits for the result, so the batch has no node, boot id or number.
            payload = pack_batch("", 0, 0, requests)
            proposals.append_entry(self._raft, self._leader, EntryKind.COMMANDS, payload)
        self._last_requests = requests
