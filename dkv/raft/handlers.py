"""What Raft does with a letter: it checks the term, then calls the handler of the present role.

The table is complete: every role has a handler for every letter that can arrive. If a letter means
nothing to a role, the handler is `ignored`. A test finds missing pairs.
"""

from collections.abc import Callable
from typing import Any

from dkv.messages.address import Peer
from dkv.messages.messages import (
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    BaseAdvanced,
    Chunk,
    ChunkRead,
    ChunkRequest,
    Commit,
    DiskSpaceChanged,
    Durable,
    Fetched,
    Heartbeat,
    HeartbeatResponse,
    Installed,
    InstallSnapshot,
    NextExpiry,
    Persisted,
    PreVote,
    PreVoteResponse,
    Propose,
    ReadIndex,
    ReadIndexResponse,
    Refused,
    RequestVote,
    StallChanged,
    TimeoutNow,
    VoteResponse,
)
from dkv.raft import (
    commit,
    election,
    follower,
    forwarding,
    leader,
    log_retention,
    reads,
    replication,
    snapshots,
)
from dkv.raft.core import Raft
from dkv.raft.roles import Candidate, Follower, Leader, PreCandidate, Role

Handler = Callable[[Raft, Any, Peer, Any], None]
MAX_TERM = 2**40  # one election per millisecond for 34 years; a higher term is refused
ROLES = (Follower, PreCandidate, Candidate, Leader)


def ignored(_raft: Raft, _role: Role, _peer: Peer, _letter: Any) -> None:
    """This letter means nothing to this role. Usually it is late."""


def obey(raft: Raft, role: Role, peer: Peer, msg: Any) -> None:
    """A candidate that hears the leader of its own term follows it."""
    if not isinstance(role, Leader):
        election.become_follower(raft, raft.term)
        HANDLERS[Follower, type(msg)](raft, raft.role, peer, msg)


def note_saved(raft: Raft, role: Role, _me: Peer, msg: Persisted) -> None:
    raft.write_saved(msg.sequence)
    if type(role) is Leader:
        commit.count_own_log(raft, role)


def pass_fetched(raft: Raft, role: Role, _me: Peer, msg: Fetched) -> None:
    raft.state_machine.hand_over_fetched(
        msg, min(raft.commit_index, raft.persisted_index), raft.outbox
    )
    if isinstance(role, Leader):
        replication.send_fetched(raft, role, msg)


def note_space(raft: Raft, _role: Role, _me: Peer, msg: DiskSpaceChanged) -> None:
    raft.disk_pressure = msg.disk_pressure


def note_stall(raft: Raft, _role: Role, _me: Peer, msg: StallChanged) -> None:
    raft.stalled = msg.part


def note_durable(raft: Raft, _role: Role, _me: Peer, msg: Durable) -> None:
    machine = raft.state_machine
    machine.durable_index = max(machine.durable_index, msg.index)
    machine.quota_reached = msg.is_full
    machine.proposed_compaction = msg.compaction


def note_next_expiry(raft: Raft, _role: Role, _me: Peer, msg: NextExpiry) -> None:
    raft.state_machine.next_expiry = msg


# Letter → the role that it is meant for, the handler of that role, and that of the other roles.
_TABLE: dict[type, tuple[type, Handler, Handler]] = {
    PreVote: (Role, election.answer_pre_vote, ignored),
    PreVoteResponse: (PreCandidate, election.count_pre_vote, ignored),
    RequestVote: (Role, election.answer_vote, ignored),
    VoteResponse: (Candidate, election.count_vote, ignored),
    TimeoutNow: (Follower, election.take_over, ignored),
    AppendEntries: (Follower, follower.answer_append, obey),
    Heartbeat: (Follower, follower.answer_heartbeat, obey),
    Commit: (Follower, follower.learn_commit, obey),
    AppendAccepted: (Leader, commit.count_appended, ignored),
    AppendRejected: (Leader, replication.go_back, ignored),
    HeartbeatResponse: (Leader, replication.count_heartbeat, ignored),
    Propose: (Leader, leader.propose, forwarding.forward_proposal),
    ReadIndex: (Leader, reads.execute_read, forwarding.forward_read),
    ReadIndexResponse: (Role, forwarding.return_read_index, ignored),
    Refused: (Role, forwarding.return_refusal, ignored),
    InstallSnapshot: (Follower, snapshots.answer_offer, obey),
    ChunkRequest: (Leader, snapshots.read_chunk, snapshots.pass_request),
    ChunkRead: (Leader, snapshots.send_chunk, ignored),
    Chunk: (Follower, snapshots.pass_chunk, ignored),
    Installed: (Role, snapshots.install, ignored),
    Persisted: (Role, note_saved, ignored),
    Fetched: (Role, pass_fetched, ignored),
    BaseAdvanced: (Role, log_retention.note_base, ignored),
    DiskSpaceChanged: (Role, note_space, ignored),
    StallChanged: (Role, note_stall, ignored),
    Durable: (Role, note_durable, ignored),
    NextExpiry: (Role, note_next_expiry, ignored),
}

HANDLERS: dict[tuple[type, type], Handler] = {
    (role, msg): handler if issubclass(role, meant) else otherwise
    for msg, (meant, handler, otherwise) in _TABLE.items()
    for role in ROLES
}

# Letters with a term: the receiver adopts a higher one, and refuses a letter with a lower one.
_REQUESTS: set[type] = {RequestVote, AppendEntries, Heartbeat, Commit, TimeoutNow, InstallSnapshot}
MESSAGES_WITH_TERM: frozenset[type] = frozenset(
    _REQUESTS | {VoteResponse, AppendAccepted, AppendRejected, HeartbeatResponse}
)

# Letters that carry `acknowledged`, which counts whatever their term is.
_INFORMED: frozenset[type] = frozenset((Heartbeat, PreVote, PreVoteResponse, RequestVote))

# The letters of writes and reads. Every other letter brings chores.
_ORDINARY: frozenset[type] = frozenset(
    (
        Propose,
        AppendEntries,
        AppendAccepted,
        Persisted,
        Commit,
        ReadIndex,
        Heartbeat,
        HeartbeatResponse,
        ReadIndexResponse,
    )
)


def receive(raft: Raft, peer: Peer, msg: Any) -> None:
    """Process one letter: check its term, then call the handler of the present role."""
    kind = type(msg)
    if kind not in _ORDINARY:
        raft.is_steady = False
    if kind is AppendEntries and not _is_coherent(msg):
        raft.counters.add("appends_incoherent")
        return
    if kind in _INFORMED and msg.acknowledged and raft.hear_of_acknowledged(msg.acknowledged):
        return  # this disk has lost data, so it must promise nothing more
    if kind in MESSAGES_WITH_TERM and msg.term != raft.term and not _pass_term(raft, peer, msg):
        return
    if kind is PreVoteResponse and raft.term < msg.term <= MAX_TERM:
        election.become_follower(raft, msg.term)
    HANDLERS[type(raft.role), kind](raft, raft.role, peer, msg)


def _pass_term(raft: Raft, peer: Peer, msg: Any) -> bool:
    """Whether the role's handler may see a letter of another term. Adopts a higher term."""
    if msg.term > MAX_TERM:
        raft.counters.add("terms_absurd")
        return False
    if msg.term < raft.term:
        _answer_the_past(raft, peer, msg)
        return False
    is_unbidden = isinstance(msg, RequestVote) and not msg.transfer
    if is_unbidden and election.hears_a_leader(raft, raft.role):
        raft.counters.add("votes_ignored_under_a_leader")
        return False
    election.become_follower(raft, msg.term)
    return True


def _answer_the_past(raft: Raft, peer: Peer, msg: Any) -> None:
    """A request with an old term is answered with the new one; an answer with an old term is
    dropped."""
    if isinstance(msg, RequestVote):
        raft.send(peer, VoteResponse(raft.term, False))
    elif isinstance(msg, AppendEntries):
        last = raft.tail.last.index
        raft.send(peer, AppendRejected(raft.term, msg.prev_index, last, 0, 0))
    elif isinstance(msg, Heartbeat):
        raft.send(
            peer,
            HeartbeatResponse(
                raft.term,
                0,
                raft.disk_pressure,
                *raft.settings.advertised_release,
                stalled=raft.stalled,
            ),
        )
    else:
        raft.counters.add("letters_of_older_terms")


def _is_coherent(msg: AppendEntries) -> bool:
    """Whether the terms can be those of a leader's log: they never fall, and none exceeds the
    leader's. The first entry is never sent, because all members have it."""
    term = msg.prev_term
    for fields in msg.entries:
        if fields[0] < term:
            return False
        term = fields[0]
    return msg.prev_index >= 1 and term <= msg.term
