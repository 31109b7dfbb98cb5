"""What Raft does with a letter: it checks the term, then calls the handler of the present role.

The table is complete: every role has a handler for every letter that can arrive. If a letter means
nothing to a role, the handler is `ignored`. A test finds missing pairs.
"""

from collections.abc import Callable
from typing import Any

from dkv.messages.address import Peer
from dkv.messages.entries import Position
from dkv.messages.messages import (
    Append,
    Appended,
    AskChunk,
    Chunk,
    ChunkRead,
    Commit,
    DiskSpaceChanged,
    Durable,
    Fetched,
    Heartbeat,
    HeartbeatAcked,
    Installed,
    InstallSnapshot,
    Mismatched,
    NextExpiry,
    PreVote,
    PreVoted,
    Propose,
    ReadAt,
    ReadIndex,
    Refused,
    RequestVote,
    Saved,
    StallChanged,
    TakeOver,
    Voted,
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
TERM_MAX = 2**40  # one election per millisecond for 34 years; a higher term is refused
ROLES = (Follower, PreCandidate, Candidate, Leader)


def ignored(_raft: Raft, _role: Role, _peer: Peer, _letter: Any) -> None:
    """This letter means nothing to this role. Usually it is late."""


def obey(raft: Raft, role: Role, peer: Peer, letter: Any) -> None:
    """A candidate that hears the leader of its own term follows it."""
    if not isinstance(role, Leader):
        election.become_follower(raft, raft.term)
        HANDLERS[Follower, type(letter)](raft, raft.role, peer, letter)


def note_saved(raft: Raft, role: Role, _me: Peer, letter: Saved) -> None:
    raft.write_saved(letter.number)
    if type(role) is Leader:
        commit.count_own_log(raft, role)


def pass_fetched(raft: Raft, role: Role, _me: Peer, letter: Fetched) -> None:
    raft.machine.hand_over_fetched(letter, min(raft.commit, raft.saved), raft.out)
    if isinstance(role, Leader):
        replication.send_fetched(raft, role, letter)


def note_space(raft: Raft, _role: Role, _me: Peer, letter: DiskSpaceChanged) -> None:
    raft.space = letter.space


def note_stall(raft: Raft, _role: Role, _me: Peer, letter: StallChanged) -> None:
    raft.stalled = letter.part


def note_durable(raft: Raft, _role: Role, _me: Peer, letter: Durable) -> None:
    machine = raft.machine
    machine.durable = max(machine.durable, letter.index)
    machine.quota_reached = letter.is_full
    machine.proposed_compaction = letter.compaction


def note_next_expiry(raft: Raft, _role: Role, _me: Peer, letter: NextExpiry) -> None:
    raft.machine.next_expiry = letter


# Letter → the role that it is meant for, the handler of that role, and that of the other roles.
_TABLE: dict[type, tuple[type, Handler, Handler]] = {
    PreVote: (Role, election.answer_pre_vote, ignored),
    PreVoted: (PreCandidate, election.count_pre_vote, ignored),
    RequestVote: (Role, election.answer_vote, ignored),
    Voted: (Candidate, election.count_vote, ignored),
    TakeOver: (Follower, election.take_over, ignored),
    Append: (Follower, follower.answer_append, obey),
    Heartbeat: (Follower, follower.answer_heartbeat, obey),
    Commit: (Follower, follower.learn_commit, obey),
    Appended: (Leader, commit.count_appended, ignored),
    Mismatched: (Leader, replication.go_back, ignored),
    HeartbeatAcked: (Leader, replication.count_heartbeat, ignored),
    Propose: (Leader, leader.propose, forwarding.forward_proposal),
    ReadIndex: (Leader, reads.answer_read, forwarding.forward_read),
    ReadAt: (Role, forwarding.return_read_index, ignored),
    Refused: (Role, forwarding.return_refusal, ignored),
    InstallSnapshot: (Follower, snapshots.answer_offer, obey),
    AskChunk: (Leader, snapshots.read_chunk, snapshots.pass_request),
    ChunkRead: (Leader, snapshots.send_chunk, ignored),
    Chunk: (Follower, snapshots.pass_chunk, ignored),
    Installed: (Role, snapshots.install, ignored),
    Saved: (Role, note_saved, ignored),
    Fetched: (Role, pass_fetched, ignored),
    Position: (Role, log_retention.note_base, ignored),
    DiskSpaceChanged: (Role, note_space, ignored),
    StallChanged: (Role, note_stall, ignored),
    Durable: (Role, note_durable, ignored),
    NextExpiry: (Role, note_next_expiry, ignored),
}

HANDLERS: dict[tuple[type, type], Handler] = {
    (role, letter): handler if issubclass(role, meant) else otherwise
    for letter, (meant, handler, otherwise) in _TABLE.items()
    for role in ROLES
}

# Letters with a term: the receiver adopts a higher one, and refuses a letter with a lower one.
_REQUESTS: set[type] = {RequestVote, Append, Heartbeat, Commit, TakeOver, InstallSnapshot}
TERMED: frozenset[type] = frozenset(_REQUESTS | {Voted, Appended, Mismatched, HeartbeatAcked})

# Letters that carry `acknowledged`, which counts whatever their term is.
_INFORMED: frozenset[type] = frozenset((Heartbeat, PreVote, PreVoted, RequestVote))

# The letters of writes and reads. Every other letter brings chores.
_ORDINARY: frozenset[type] = frozenset(
    (Propose, Append, Appended, Saved, Commit, ReadIndex, Heartbeat, HeartbeatAcked, ReadAt)
)


def receive(raft: Raft, peer: Peer, letter: Any) -> None:
    """Process one letter: check its term, then call the handler of the present role."""
    kind = type(letter)
    if kind not in _ORDINARY:
        raft.is_steady = False
    if kind is Append and not _is_coherent(letter):
        raft.counters.add("appends_incoherent")
        return
    if kind in _INFORMED and letter.acknowledged and raft.hear_of_acknowledged(letter.acknowledged):
        return  # this disk has lost data, so it must promise nothing more
    if kind in TERMED and letter.term != raft.term and not _pass_term(raft, peer, letter):
        return
    if kind is PreVoted and raft.term < letter.term <= TERM_MAX:
        election.become_follower(raft, letter.term)
    HANDLERS[type(raft.role), kind](raft, raft.role, peer, letter)


def _pass_term(raft: Raft, peer: Peer, letter: Any) -> bool:
    """Whether the role's handler may see a letter of another term. Adopts a higher term."""
    if letter.term > TERM_MAX:
        raft.counters.add("terms_absurd")
        return False
    if letter.term < raft.term:
        _answer_the_past(raft, peer, letter)
        return False
    is_unbidden = isinstance(letter, RequestVote) and not letter.transfer
    if is_unbidden and election.hears_a_leader(raft, raft.role):
        raft.counters.add("votes_ignored_under_a_leader")
        return False
    election.become_follower(raft, letter.term)
    return True


def _answer_the_past(raft: Raft, peer: Peer, letter: Any) -> None:
    """A request with an old term is answered with the new one; an answer with an old term is
    dropped."""
    if isinstance(letter, RequestVote):
        raft.post(peer, Voted(raft.term, False))
    elif isinstance(letter, Append):
        last = raft.tail.last.index
        raft.post(peer, Mismatched(raft.term, letter.prev_index, last, 0, 0))
    elif isinstance(letter, Heartbeat):
        raft.post(
            peer,
            HeartbeatAcked(raft.term, 0, raft.space, *raft.settings.offered, stalled=raft.stalled),
        )
    else:
        raft.counters.add("letters_of_older_terms")


def _is_coherent(letter: Append) -> bool:
    """Whether the terms can be those of a leader's log: they never fall, and none exceeds the
    leader's. The first entry is never sent, because all members have it."""
    term = letter.prev_term
    for fields in letter.entries:
        if fields[0] < term:
            return False
        term = fields[0]
    return letter.prev_index >= 1 and term <= letter.term
