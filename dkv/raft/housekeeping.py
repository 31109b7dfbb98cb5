"""Entries that no client asks for: expiry of sessions and leases, and compaction by policy.

The state machine states what is needed once (`Raft.next_expiry`, `Raft.proposed_compaction`), and
that holds until it states something else. This object remembers what its leader has written. It
ends with the leadership, because those entries may be lost with it; then the next leader writes
them again.
"""

from typing import TYPE_CHECKING

from dkv.letters.entries import Kind, pack_batch
from dkv.limits import EXPIRY_GRACE_US
from dkv.raft.core import Raft

if TYPE_CHECKING:
    from dkv.raft.leader import Leader

CLOCK_ENTRY_MS = 1_000  # while leases exist, cluster time is written to the log this often


class Housekeeping:
    def __init__(self, now_us: int) -> None:
        self._ticked = 0  # the index of its last TICK
        self._grace_us = now_us + EXPIRY_GRACE_US  # nothing expires before this time
        self._proposed: tuple[bytes, ...] = ()

    def write(self, raft: Raft, lead: "Leader") -> None:
        """Append what is due. This is a chore, once an entry of the leader's own term is
        committed."""
        if lead.refusal(raft, grows=False) is not None:
            # Holders cannot renew now. A slow state machine may not have reported their leases yet.
            self._grace_us = raft.now.us + EXPIRY_GRACE_US
            lead.tick(raft)  # cluster time goes on
            return
        if raft.next_expiry.tick:
            self._pass_time(raft, lead)
        if raft.proposed_compaction != self._proposed:
            self._proposed = raft.proposed_compaction
            if raft.proposed_compaction:  # without an origin: no client waits
                lead.append(raft, Kind.COMMANDS, pack_batch("", 0, 0, raft.proposed_compaction))

    def _pass_time(self, raft: Raft, lead: "Leader") -> None:
        """Let what is due expire. Holders that could not renew, because there was no leader or it
        refused all writes, get some time first."""
        expiry, tick = raft.next_expiry, lead.tick(raft)
        is_due = expiry.tick <= tick and expiry.applied >= self._ticked
        if is_due and raft.now.us >= self._grace_us:
            lead.append(raft, Kind.TICK, b"")
            self._ticked = raft.tail.last.index
        elif expiry.has_leases and tick - raft.tick >= CLOCK_ENTRY_MS:
            # The next leader continues from the time of the last entry. Without this one, an
            # election in an idle cluster would start every TTL again.
            lead.append(raft, Kind.NOOP, b"")
