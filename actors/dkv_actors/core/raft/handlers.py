"""Message dispatch: checks a message's term, then calls the handler for the current role.

The dispatch table is complete. Every role has a handler for every message type that can arrive,
even if that handler is `ignore`. A unit test checks that no combination is missing.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, TypeGuard, get_args

from dkv_actors.core.messages.address import Peer
from dkv_actors.core.messages.messages import (
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    AppliedUpTo,
    AskWitness,
    BaseAdvanced,
    Chunk,
    ChunkRead,
    ChunkRequest,
    Commit,
    DiskSpaceChanged,
    Durable,
    Expedite,
    Fetched,
    FindProposals,
    Heartbeat,
    HeartbeatResponse,
    Installed,
    InstallSnapshot,
    Message,
    Persisted,
    PreVote,
    PreVoteResponse,
    ProposalsLost,
    ReadIndex,
    ReadIndexResponse,
    Refused,
    RequestVote,
    StallChanged,
    TimeoutNow,
    VoteResponse,
    WitnessedReadIndex,
)
from dkv_actors.core.raft import (
    commit,
    election,
    follower,
    forwarding,
    proposals,
    reads,
    replication,
    snapshots,
)
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Campaign, Candidate, Follower, Leader, PreCandidate, Role

# A handler's arguments are the Raft state, the current role, the sender and the message.
Handler = Callable[[Raft, Any, Peer, Any], None]

ROLES = (Follower, PreCandidate, Candidate, Leader)

# Higher terms are rejected as corrupt. This is enough for an election per millisecond for 34 years.
MAX_TERM = 2**40

# These messages carry the sender's current term (thesis §3.3).
MessageWithTerm = (
    AppendEntries
    | AppendAccepted
    | AppendRejected
    | Heartbeat
    | HeartbeatResponse
    | Commit
    | RequestVote
    | VoteResponse
    | TimeoutNow
    | InstallSnapshot
)
MESSAGES_WITH_TERM = frozenset(get_args(MessageWithTerm))

# These messages list the index that each member must still have; see `rollback_detection`.
_MessageWithAcks = Heartbeat | PreVote | PreVoteResponse | RequestVote
_MESSAGES_WITH_ACKS = frozenset(get_args(_MessageWithAcks))

# Reads and writes need only these messages. All others also trigger maintenance, the slower pass
# over timers, membership and log compaction.
_FAST_PATH_TYPES = frozenset(
    {
        AppendEntries,
        AppendAccepted,
        Persisted,
        DiskSpaceChanged,
        AppliedUpTo,
        Commit,
        Expedite,
        ReadIndex,
        WitnessedReadIndex,
        AskWitness,
        Heartbeat,
        HeartbeatResponse,
        ReadIndexResponse,
    }
)


def receive(raft: Raft, sender: Peer, msg: Message) -> None:
    """Handle one message. Any responses are added to Raft's outbox.

    Args:
        raft: This node.
        sender: An authenticated member, or `raft.me` if the message is from a local actor.
        msg: A message of one of the types in `HANDLERS`.

    Raises:
        FatalError: The log has diverged, or this release does not support the cluster's feature
            level.
    """
    if type(msg) not in _FAST_PATH_TYPES:
        raft.request_maintenance()
    if type(msg) is AppendEntries and not _is_well_formed(msg):
        raft.counters.add("appends_malformed")
        return
    # Acknowledged indexes refer to committed entries, so they are valid regardless of the term.
    if _has_acks(msg) and msg.acknowledged:
        raft.acknowledged.merge(msg.acknowledged, raft.config)
        if raft.detect_data_loss(raft.acknowledged.get(raft.disk_id)):
            return
    if _has_term(msg) and not _accept_term(raft, sender, msg):
        return
    if type(msg) is PreVoteResponse and raft.term < msg.term <= MAX_TERM:
        raft.become_follower(msg.term)
    handler = HANDLERS[type(raft.role), type(msg)]
    handler(raft, raft.role, sender, msg)


def _has_acks(msg: Message) -> TypeGuard[_MessageWithAcks]:
    return type(msg) in _MESSAGES_WITH_ACKS


def _has_term(msg: Message) -> TypeGuard[MessageWithTerm]:
    return type(msg) in MESSAGES_WITH_TERM


def _accept_term(raft: Raft, sender: Peer, msg: MessageWithTerm) -> bool:
    """Step down if the message has a higher term, and return whether to handle the message."""
    if msg.term == raft.term:
        return True
    if msg.term > MAX_TERM:
        raft.counters.add("terms_out_of_range")
        return False
    if msg.term < raft.term:
        _reject_stale_message(raft, sender, msg)
        return False
    # A candidate must not disrupt a working leader, unless that leader asked it to (§4.2.3).
    if isinstance(msg, RequestVote) and not msg.transfer and election.has_active_leader(raft):
        raft.counters.add("votes_ignored_leader_active")
        return False
    raft.become_follower(msg.term)
    return True


def _reject_stale_message(raft: Raft, sender: Peer, msg: MessageWithTerm) -> None:
    """Respond to a request from an earlier term with the current term. Drop other messages."""
    if isinstance(msg, RequestVote):
        raft.send(sender, VoteResponse(raft.term, granted=False))
    elif isinstance(msg, AppendEntries):
        rejection = AppendRejected(
            term=raft.term,
            prev_index=msg.prev_index,
            last_index=raft.log.last.index,
            hint_term=0,
            hint_index=0,
        )
        raft.send(sender, rejection)
    elif isinstance(msg, Heartbeat):
        release = raft.settings.advertised_release
        response = HeartbeatResponse(
            term=raft.term,
            round=0,
            disk_pressure=raft.disk_pressure,
            feature_level=release.level,
            version=release.version,
            stalled=raft.stalled_component,
        )
        raft.send(sender, response)
    else:
        raft.counters.add("messages_with_stale_term")


def _is_well_formed(msg: AppendEntries) -> bool:
    """Return whether a correct leader could have sent this message.

    The terms in a log never decrease, and never exceed the leader's term. Entry 1 is never sent,
    because every node creates it from its own settings.
    """
    term = msg.prev_term
    for entry in msg.entries:
        if entry.term < term:
            return False
        term = entry.term
    return msg.prev_index >= 1 and term <= msg.term


def ignore(_raft: Raft, _role: Role, _sender: Peer, _msg: Message) -> None:
    """Drop a message that is irrelevant in the current role, usually because it arrived late."""


def step_down_and_handle(raft: Raft, role: Role, sender: Peer, msg: Message) -> None:
    """Make a candidate a follower, because another node has won the election for this term."""
    if not isinstance(role, Leader):
        raft.become_follower(raft.term)
        HANDLERS[Follower, type(msg)](raft, raft.role, sender, msg)


# -- Reports from the local actors ---------------------------------------------------------------
def _handle_persisted(raft: Raft, role: Role, _sender: Peer, msg: Persisted) -> None:
    """Record that the log writes up to number `msg.sequence` are on disk."""
    raft.complete_writes(msg.sequence)
    raft.log_sync_us = msg.sync_us or raft.log_sync_us
    if isinstance(role, Leader):
        commit.acknowledge_own_log(raft, role)


def _handle_fetched(raft: Raft, role: Role, _sender: Peer, msg: Fetched) -> None:
    """Pass entries that were read back from disk to the state machine and to lagging followers."""
    raft.state_machine.dispatch_fetched(msg, raft.applicable_index, raft.outbox)
    if isinstance(role, Leader):
        replication.send_fetched_entries(raft, role, msg)


def _handle_base_advanced(raft: Raft, _role: Role, _sender: Peer, msg: BaseAdvanced) -> None:
    """Record that the log on disk was compacted through the entry `msg.base`."""
    raft.complete_trim(msg.base)


def _handle_health_report(
    raft: Raft, _role: Role, _sender: Peer, msg: DiskSpaceChanged | StallChanged
) -> None:
    """Record how full this node's disk is, or which of its components is hung (stalled)."""
    raft.observe_local_health(msg)


def _handle_applied(raft: Raft, _role: Role, _sender: Peer, msg: AppliedUpTo) -> None:
    """Record how far the state machine has come."""
    raft.state_machine.record_applied(msg.index)


def _handle_durable(raft: Raft, _role: Role, _sender: Peer, msg: Durable) -> None:
    """Record how far the state machine's database is on disk."""
    raft.state_machine.record_durable(msg.index)


# -- The dispatch table --------------------------------------------------------------------------
class _Route(NamedTuple):
    """How one message type is dispatched.

    Attributes:
        role: The role that the message is meant for. The base class `Role` matches every role.
        handler: The handler for that role.
        fallback: The handler for all other roles.
    """

    role: type[Role]
    handler: Handler
    fallback: Handler = ignore


_ROUTES: dict[type[Message], _Route] = {
    # Elections
    PreVote: _Route(Role, election.handle_pre_vote),
    PreVoteResponse: _Route(PreCandidate, election.handle_pre_vote_response),
    RequestVote: _Route(Role, election.handle_request_vote),
    VoteResponse: _Route(Campaign, election.handle_vote_response),
    TimeoutNow: _Route(Follower, election.handle_timeout_now),
    # Replication
    AppendEntries: _Route(Follower, follower.handle_append_entries, step_down_and_handle),
    Heartbeat: _Route(Follower, follower.handle_heartbeat, step_down_and_handle),
    # A Commit message only announces the leader's new commit index.
    Commit: _Route(Follower, follower.handle_commit, step_down_and_handle),
    AppendAccepted: _Route(Leader, commit.handle_append_accepted),
    AppendRejected: _Route(Leader, replication.handle_append_rejected),
    HeartbeatResponse: _Route(Leader, replication.handle_heartbeat_response),
    # Client requests. The caller handles Propose, because Raft takes only finished payloads.
    FindProposals: _Route(
        Leader, proposals.handle_find_proposals, forwarding.forward_find_proposals
    ),
    ProposalsLost: _Route(Role, forwarding.handle_proposals_lost),
    ReadIndex: _Route(Leader, reads.handle_read_index, forwarding.forward_read_index),
    WitnessedReadIndex: _Route(Leader, reads.handle_witnessed_read, forwarding.forward_read_index),
    AskWitness: _Route(Role, reads.handle_ask_witness),
    ReadIndexResponse: _Route(Role, forwarding.handle_read_index_response),
    Refused: _Route(Role, forwarding.handle_refused),
    # Snapshots
    InstallSnapshot: _Route(Follower, snapshots.handle_install_snapshot, step_down_and_handle),
    ChunkRequest: _Route(Leader, snapshots.handle_chunk_request, snapshots.forward_chunk_request),
    ChunkRead: _Route(Leader, snapshots.handle_chunk_read),
    Chunk: _Route(Role, snapshots.handle_chunk),
    Installed: _Route(Role, snapshots.handle_installed),
    # Reports from the local actors
    Persisted: _Route(Role, _handle_persisted),
    Fetched: _Route(Role, _handle_fetched),
    BaseAdvanced: _Route(Role, _handle_base_advanced),
    DiskSpaceChanged: _Route(Role, _handle_health_report),
    StallChanged: _Route(Role, _handle_health_report),
    AppliedUpTo: _Route(Role, _handle_applied),
    Durable: _Route(Role, _handle_durable),
    Expedite: _Route(Leader, replication.handle_expedite),
}

HANDLERS: dict[tuple[type[Role], type[Message]], Handler] = {
    (role, message_type): route.handler if issubclass(role, route.role) else route.fallback
    for message_type, route in _ROUTES.items()
    for role in ROLES
}
