"""When sessions and leases expire: the leader writes the cluster's time into the log.

The state machine states the next expiry (`StateMachineTracker.next_expiry`), and lets things expire only
when it applies a TICK. Holders that could not renew, because there was no leader or it refused all
writes, get some time first.
"""

from dkv.limits import EXPIRY_GRACE_US
from dkv.messages.entries import EntryKind
from dkv.raft import leader
from dkv.raft.core import Raft
from dkv.raft.roles import Leader

CLOCK_ENTRY_MS = 1_000  # while leases exist, cluster time is written to the log this often


def postpone(raft: Raft, lead: Leader) -> None:
    """Holders cannot renew now. A slow state machine may not even have reported their leases."""
    lead.grace_us = raft.now.us + EXPIRY_GRACE_US
    lead.tick(raft.now.us)  # cluster time goes on


def expire(raft: Raft, lead: Leader) -> None:
    """Let what is due expire."""
    expiry = raft.state_machine.next_expiry
    if not expiry.cluster_time_ms:
        return
    tick = lead.tick(raft.now.us)
    if (
        expiry.cluster_time_ms <= tick
        and expiry.applied_index >= lead.ticked
        and raft.now.us >= lead.grace_us
    ):
        leader.append(raft, lead, EntryKind.EXPIRE, b"")
        lead.ticked = raft.tail.last.index
    elif expiry.has_leases and tick - raft.cluster_time_ms >= CLOCK_ENTRY_MS:
        # The next leader continues from the time of the last entry. Without this one, an election
        # in an idle cluster would start every TTL again.
        leader.append(raft, lead, EntryKind.NOOP, b"")
