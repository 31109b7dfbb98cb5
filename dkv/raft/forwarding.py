"""Forwarding: a node that does not lead passes its gateway's batches to the leader, once, and the
leader's answers back (thesis §6.2)."""

from dkv.errors import Code
from dkv.messages.address import GATEWAY, Peer
from dkv.messages.messages import Propose, ReadIndex, ReadIndexResponse, Refused
from dkv.raft.core import SPACE_CRITICAL, Raft
from dkv.raft.roles import Follower, Role


def forward_proposal(raft: Raft, role: Role, peer: Peer, msg: Propose) -> None:
    """Refuse a proposal if this node's disk takes no entries: then it would never learn the result.
    The refusal is definite."""
    if peer != raft.me or role.leader is None:
        _refuse(raft, peer, msg.batch)
    elif raft.disk_pressure >= SPACE_CRITICAL:
        raft.send(GATEWAY, Refused(msg.batch, Code.DISK_LOW))
    else:
        raft.outbox.append(
            (
                role.leader,
                Propose(
                    batch=msg.batch,
                    ttl_ms=msg.ttl_ms,
                    round=role.round,
                    needs_space=msg.needs_space,
                    requests=msg.requests,
                ),
            )
        )


def forward_read(raft: Raft, role: Role, peer: Peer, msg: ReadIndex) -> None:
    """This node's term confirms the leader, unless its disk may have been put back: such a disk
    forgets its votes."""
    if peer != raft.me or role.leader is None:
        _refuse(raft, peer, msg.batch)
    else:
        term = raft.term if type(role) is Follower and role.is_disk_checked else 0
        raft.outbox.append((role.leader, ReadIndex(batch=msg.batch, term=term)))


def _refuse(raft: Raft, peer: Peer, batch: int) -> None:
    """This node knows no leader, or the batch was forwarded once already."""
    if peer == raft.me:
        raft.send(GATEWAY, Refused(batch, Code.NO_LEADER))
    else:
        raft.send(peer, Refused(batch, Code.NOT_LEADER))


def return_read_index(raft: Raft, _role: Role, _peer: Peer, msg: ReadIndexResponse) -> None:
    """Pass the answer on. If this node's disk takes no entries and the index is beyond its log,
    refuse the reads, because the state would never get there."""
    if raft.disk_pressure >= SPACE_CRITICAL and msg.index > raft.tail.last.index:
        raft.send(GATEWAY, Refused(msg.batch, Code.DISK_LOW))
    else:
        raft.send(GATEWAY, msg)


def return_refusal(raft: Raft, _role: Role, _peer: Peer, msg: Refused) -> None:
    if msg.batch:  # no gateway uses 0
        raft.send(GATEWAY, msg)
