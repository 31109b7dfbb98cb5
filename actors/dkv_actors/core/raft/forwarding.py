"""Forwards client requests to the leader, and relays the leader's responses (thesis §6.2).

Requests come in batches from the gateway. A batch is forwarded at most once, so it cannot circle
between nodes that disagree about the leader.
"""

from msgspec.structs import replace

from dkv._errors import Code
from dkv_actors.core.messages.address import GATEWAY, Peer
from dkv_actors.core.messages.messages import (
    FindProposals,
    ProposalsLost,
    Propose,
    ReadIndex,
    ReadIndexResponse,
    Refused,
    WitnessedReadIndex,
)
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.reads import can_confirm_leader
from dkv_actors.core.raft.roles import Role


def forward_proposal(raft: Raft, role: Role, sender: Peer, msg: Propose) -> None:
    """Forward a batch of writes to the leader, or reject it without any effect."""
    if sender != raft.me or role.leader is None:
        _reject(raft, sender, msg.batch)
    elif raft.is_disk_full:
        # This node could not store the entry, so it would never learn the result.
        raft.send(GATEWAY, Refused(batch=msg.batch, code=Code.DISK_LOW))
    else:
        # The leader estimates the age of the batch from the round.
        raft.send(role.leader, replace(msg, round=role.round))


def forward_find_proposals(raft: Raft, role: Role, sender: Peer, msg: FindProposals) -> None:
    """Forward the gateway's question. Without an answer, it asks again at the next heartbeat."""
    if sender == raft.me and role.leader is not None:
        raft.send(role.leader, msg)


def handle_proposals_lost(raft: Raft, _role: Role, _sender: Peer, msg: ProposalsLost) -> None:
    """Relay the leader's answer to the gateway."""
    raft.send(GATEWAY, msg)


def forward_read_index(
    raft: Raft, role: Role, sender: Peer, msg: ReadIndex | WitnessedReadIndex
) -> None:
    """Forward a ReadIndex request to the leader, or reject it."""
    if sender != raft.me or role.leader is None:
        _reject(raft, sender, msg.batch)
        return
    # The leader counts a request with the current term like a heartbeat response.
    raft.send(role.leader, ReadIndex(msg.batch, term=raft.term if can_confirm_leader(role) else 0))


def _reject(raft: Raft, sender: Peer, batch_id: int) -> None:
    """Reject a batch because no leader is known, or because it was already forwarded once."""
    if sender == raft.me:
        raft.send(GATEWAY, Refused(batch=batch_id, code=Code.NO_LEADER))
    else:
        raft.send(sender, Refused(batch=batch_id, code=Code.NOT_LEADER))


def handle_read_index_response(
    raft: Raft, _role: Role, _sender: Peer, msg: ReadIndexResponse
) -> None:
    """Relay the read index to the gateway, unless a full disk keeps this node from reaching it."""
    if raft.is_disk_full and msg.index > raft.log.last.index:
        raft.send(GATEWAY, Refused(batch=msg.batch, code=Code.DISK_LOW))
    else:
        raft.send(GATEWAY, msg)


def handle_refused(raft: Raft, _role: Role, _sender: Peer, msg: Refused) -> None:
    """Relay the leader's rejection to the gateway."""
    if msg.batch:  # A gateway's batch ids start at 1.
        raft.send(GATEWAY, msg)
