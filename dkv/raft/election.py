"""Elections and changes of role (thesis §3.4). A node asks first whether it would win (§9.6).

    Follower ──silence──▶ PreCandidate ──enough would vote──▶ Candidate ──votes──▶ Leader
                             (no term changes)                (own term and vote on disk first)

Until the cluster has formed, all initial members must vote (see `configuration`).
"""

from dkv.errors import Code
from dkv.limits import NEVER_US
from dkv.messages.address import Peer
from dkv.messages.entries import EntryKind
from dkv.messages.messages import (
    PreVote,
    PreVoteResponse,
    Refused,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from dkv.raft import bootstrap, leader, replication
from dkv.raft.core import Raft
from dkv.raft.roles import Candidate, Follower, Leader, PreCandidate, Role


# -- changes of role -----------------------------------------------------------------------------
def become_follower(raft: Raft, term: int) -> None:
    """Follow no leader yet, in `term`. If this node led, it refuses the waiting reads. Its entries
    stay in the log, committed or not."""
    role = raft.role
    if isinstance(role, Leader):
        if raft.writes.unwritten:
            raft.write()  # before another leader can truncate them
        raft.counters.add("step_downs")
        for _round, _index, origin, batch in role.reads:
            raft.send(origin, Refused(batch, Code.NOT_LEADER))
    if term > raft.term:
        raft.term = term
        raft.voted_for = 0
    raft.role = Follower(raft.now.us, raft.draw_timeout())
    raft.is_steady = False


def pre_campaign(raft: Raft) -> None:
    """The election timeout has passed. If this node may, it asks the other voters whether they
    would vote for it in the next term."""
    if not _may_campaign(raft):
        raft.role = Follower(raft.now.us, raft.draw_timeout())
        return
    raft.role = role = PreCandidate(raft.now.us + raft.draw_timeout())
    raft.counters.add("pre_elections")
    last = raft.tail.last
    for peer in _other_voters(raft):
        raft.send(peer, PreVote(raft.term + 1, last.index, last.term, raft.known_acknowledged))
    if role.count(raft.config, raft.me, True):
        campaign(raft)


def campaign(raft: Raft, *, is_transfer: bool = False) -> None:
    """Begin a new term and vote for this node. The requests are sealed, so that no member hears of
    the term before it is on disk. `is_transfer`: the leader has told this node to."""
    raft.counters.add("elections")
    raft.term, raft.voted_for = raft.term + 1, raft.disk_id
    last = raft.tail.last
    request = RequestVote(raft.term, last.index, last.term, is_transfer, raft.known_acknowledged)
    again_us = raft.now.us + raft.timing.heartbeat_us if is_transfer else NEVER_US
    raft.role = Candidate(raft.now.us + raft.draw_timeout(), request, again_us)
    sealed = [(peer, request) for peer in _other_voters(raft)]
    raft.write(sealed=(*sealed, (raft.me, VoteResponse(raft.term, True))))


def ask_again(raft: Raft, role: Candidate) -> None:
    """Repeat the requests of a transfer, once per heartbeat. No pre-vote has shown that they get
    through: a link may be down, or a voter may have restarted since this node last heard it."""
    role.again_us = raft.now.us + raft.timing.heartbeat_us
    if raft.name in role.votes:  # so the term is on disk
        for peer in _other_voters(raft):
            if peer.name not in role.votes:
                raft.send(peer, role.request)


def _become_leader(raft: Raft, votes: dict[str, int]) -> None:
    raft.counters.add("elections_won")
    first = raft.tail.last.index + 1
    step_us = raft.timing.election_us_min
    raft.role = lead = Leader(
        raft.me, first, raft.now.us, raft.cluster_time_ms, raft.state_machine.durable_index, step_us
    )
    leader.follow_configuration(raft, lead)
    if raft.config.is_formed:
        leader.append(raft, lead, EntryKind.NOOP, b"")
    else:
        bootstrap.form(raft, lead, votes)
    replication.beat(raft, lead)


# -- the candidate -------------------------------------------------------------------------------
def _may_campaign(raft: Raft) -> bool:
    """Only voters start elections. A voter that the newest configuration removes may still do so
    until that entry is committed, because it may have the only log that can win (§4.2.2)."""
    if not _may_vote(raft) or raft.leaving_us:
        return False
    config = raft.config
    settled = raft.config_history.committed
    if not config.is_formed:
        return True
    return any(c.is_voter(raft.name, raft.disk_id) for c in (config, settled))


def _other_voters(raft: Raft) -> list[Peer]:
    return [raft.peer(name) for name in raft.config.voters if name != raft.name]


def count_pre_vote(raft: Raft, role: PreCandidate, peer: Peer, msg: PreVoteResponse) -> None:
    if msg.requested_term == raft.term + 1 and role.count(raft.config, peer, msg.granted):
        campaign(raft)


def count_vote(raft: Raft, role: Candidate, peer: Peer, msg: VoteResponse) -> None:
    if role.count(raft.config, peer, msg.granted):
        _become_leader(raft, role.votes)


def take_over(raft: Raft, role: Follower, peer: Peer, _letter: TimeoutNow) -> None:
    """The leader of this term transfers its leadership to this node (thesis §3.10)."""
    is_leader = peer != raft.me and (role.leader is None or role.leader.name == peer.name)
    if is_leader and raft.config.is_formed and raft.config.is_voter(raft.name, raft.disk_id):
        raft.counters.add("takeovers")
        campaign(raft, is_transfer=True)


# -- the voter -----------------------------------------------------------------------------------
def _may_vote(raft: Raft) -> bool:
    """Whether this node may vote. A node that joins has no configuration at first, so it knows no
    members."""
    return raft.config.is_formed or not raft.joining


def _is_fit(raft: Raft, peer: Peer, msg: PreVote | RequestVote) -> bool:
    """Whether a candidate's log has all entries that this node may have acknowledged (§5.4.1), and
    all that the candidate's own disk is known to have held."""
    last = raft.tail.last
    is_as_new = (msg.last_term, msg.last_index) >= (last.term, last.index)
    return is_as_new and msg.last_index >= raft.acknowledged.of(peer.disk_id)


def hears_a_leader(raft: Raft, role: Role) -> bool:
    """Whether this node leads a majority, or has heard a leader within the shortest election
    timeout. Then no candidate shall depose that leader (thesis §4.2.3)."""
    if isinstance(role, Leader):
        return not leader.has_lost_its_majority(raft, role)
    if isinstance(role, Follower) and role.leader:
        return raft.now.us - role.heard_us < raft.timing.election_us_min
    return False


def answer_pre_vote(raft: Raft, role: Role, peer: Peer, msg: PreVote) -> None:
    """If the asker lacks entries that a follower has, the follower campaigns at once: the last
    leader may have sent them to a bare majority."""
    is_led = isinstance(role, Leader) or hears_a_leader(raft, role)
    is_free = msg.term > raft.term and not is_led and _may_vote(raft)
    granted = is_free and _is_fit(raft, peer, msg)
    is_ahead = (raft.tail.last.term, raft.tail.last.index) > (msg.last_term, msg.last_index)
    if isinstance(role, Follower) and is_free and is_ahead and _may_campaign(raft):
        role.deadline = raft.now.us
    raft.send(peer, PreVoteResponse(raft.term, msg.term, granted, raft.known_acknowledged))


def answer_vote(raft: Raft, role: Role, peer: Peer, msg: RequestVote) -> None:
    """One vote per term, saved before it is sent. A pre-candidate has not voted for itself, so it
    answers as a follower."""
    if isinstance(role, PreCandidate):
        become_follower(raft, raft.term)
    voter = raft.role
    is_free = (
        isinstance(voter, Follower) and not voter.leader and raft.voted_for in (0, peer.disk_id)
    )
    if is_free and _is_fit(raft, peer, msg) and _may_vote(raft):
        raft.voted_for = peer.disk_id
        voter.deadline = raft.now.us + raft.draw_timeout()
        raft.write(sealed=((peer, VoteResponse(raft.term, True)),))
    else:
        raft.send(peer, VoteResponse(raft.term, False))
