"""Leader election (Raft thesis §3.4), with Pre-Vote (§9.6).

    Follower ──election timeout──▶ PreCandidate ──pre-votes──▶ Candidate ──votes──▶ Leader

A pre-candidate asks whether it would win before it increments its term, so that a partitioned node
does not disrupt the cluster when it returns. If the leader is known to have exited, its followers
skip the election timeout; see `dkv_actors.core.raft.failover`.

A vote must be on disk before it is sent, so on slow disks an election outlasts any fixed timeout.
Two rules let it finish regardless. A node that is still writing a term or vote neither campaigns
nor grants a pre-vote, so no new term begins while the deciding votes are being written. And a
candidate that has timed out still counts the votes of its term.

Voters and candidates are identified by disk id. A wiped node has forgotten its vote, but it also
has a new disk id, so it cannot vote twice as the same member. A cluster's first election collects
these ids, and must be unanimous; see `dkv_actors.core.raft.bootstrap`.

A data directory that is restored from an older copy keeps its id, but loses entries. To detect
this, each node remembers the highest committed index that each disk id has acknowledged
(`raft.acknowledged`). Election messages pass these indexes on as a list (`raft.member_acks`). A
candidate whose log ends before its acknowledged index has lost entries, and is refused the vote.

Timeouts that grow with each failed term are no substitute for the two rules about slow disks: they
guess the disks' speed, and waste several terms on finding it. The rules' price is that a refused
pre-vote costs its sender another timeout if the election in progress fails.
"""

from dkv._limits import MS
from dkv._packing import pack
from dkv_actors.core.messages.address import Local, Peer
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.messages import (
    LogLine,
    PreVote,
    PreVoteResponse,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from dkv_actors.core.raft import bootstrap, proposals, replication
from dkv_actors.core.raft.core import NO_VOTE, Raft
from dkv_actors.core.raft.failover import Failover, Rank
from dkv_actors.core.raft.roles import Candidate, Follower, Leader, PreCandidate, Role


# -- Campaigning ---------------------------------------------------------------------------------
def start_failover(raft: Raft, leader: Peer) -> None:
    """Stop following a leader whose process has exited, and campaign at the end of this turn."""
    if _may_campaign(raft):
        _log_election(raft, f"leader {leader.name} disconnected and refuses new connections")
    raft.begin_failover()


def pre_campaign(raft: Raft) -> None:
    """Ask the voters whether they would elect this node. Called on an election timeout."""
    role = raft.role
    if raft.log_writer.is_writing_vote and role.leader is None:
        # Wait in the same role, so that a candidate keeps its votes.
        if raft.failover is not None:
            role.reschedule_election(raft.now.us + raft.failover.retry_interval_us)
        else:
            raft.restart_election_timer()
        return
    if raft.log_writer.is_writing_vote or not _may_campaign(raft):
        raft.become_follower(raft.term)  # This forgets a silent leader.
        return
    if isinstance(role, Follower) and role.leader is not None:
        silence_ms = (raft.now.us - role.last_contact_us) // MS
        _log_election(raft, f"leader {role.leader.name} has been silent for {silence_ms} ms")
    pre_candidate = raft.become_pre_candidate()
    if raft.failover is not None:
        # Voters refuse until they, too, have given up on the leader.
        pre_candidate.reschedule_election(raft.now.us + raft.failover.retry_interval_us)
    request = PreVote(
        term=raft.term + 1,
        last_index=raft.log.last.index,
        last_term=raft.log.last.term,
        acknowledged=raft.member_acks,
    )
    for peer in _other_voters(raft):
        raft.send(raft.peer_in_any_run(peer.name), request)
    if pre_candidate.record_vote(raft.config, raft.me, granted=True):
        campaign(raft)


def campaign(raft: Raft, *, is_transfer: bool = False) -> None:
    """Start an election in a new term. `is_transfer` means that the leader has asked for it."""
    candidate = raft.become_candidate(is_transfer=is_transfer)
    # No member may learn of the new term before the term and the vote are on disk, so the requests
    # are sent after the sync. The candidate's own vote must not count before then either. It is
    # therefore sent along with them, as a message from this node to itself.
    requests = [(peer, candidate.request) for peer in _other_voters(raft)]
    own_vote = (raft.me, VoteResponse(raft.term, granted=True))
    raft.persist(send_after_sync=(*requests, own_vote))


def resend_vote_requests(raft: Raft, candidate: Candidate) -> None:
    """Repeat the vote requests of a leadership transfer, once per heartbeat interval.

    A transfer skips Pre-Vote, so nothing has shown that the voters are reachable. A connection may
    be down, or a voter may have restarted since this node last received a message from it.
    """
    candidate.schedule_resend(raft.now.us + raft.timing.heartbeat_us)
    # The candidate's own vote arrives only after the sync; see `campaign`.
    is_term_persisted = raft.name in candidate.votes
    if is_term_persisted:
        for peer in _other_voters(raft):
            if peer.name not in candidate.votes:
                raft.send(peer, candidate.request)


def handle_pre_vote_response(
    raft: Raft, pre_candidate: PreCandidate, sender: Peer, msg: PreVoteResponse
) -> None:
    """Count a pre-vote, and start the real election once there are enough."""
    if msg.requested_term != raft.term + 1:
        return
    if pre_candidate.record_vote(raft.config, sender, granted=msg.granted):
        campaign(raft)


def handle_vote_response(raft: Raft, _role: Role, sender: Peer, msg: VoteResponse) -> None:
    """Count a vote, and become the leader once there are enough."""
    candidate = raft.candidacy
    if candidate is None or not candidate.record_vote(raft.config, sender, granted=msg.granted):
        return
    leader = raft.become_leader()
    # A new leader learns what is committed only by committing an entry of its own term (§6.4).
    if raft.config.has_initial_config:
        # The random boot id makes the term unique among copies of the cluster
        # (`dkv_actors.core.kv.terms`).
        proposals.append_entry(raft, leader, EntryKind.NOOP, pack(raft.me.boot_id))
    else:
        bootstrap.append_initial_members(raft, leader, candidate.votes)
    replication.broadcast_heartbeat(raft, leader)


def handle_timeout_now(raft: Raft, follower: Follower, sender: Peer, _msg: TimeoutNow) -> None:
    """Campaign at once, because the leader is transferring leadership to this node (§3.10)."""
    if sender == raft.me or (follower.leader is not None and follower.leader.name != sender.name):
        return
    if raft.config.has_initial_config and raft.config.is_voter(raft.name, raft.disk_id):
        raft.counters.add("transfer_elections")
        _log_election(raft, f"leader {sender.name} is transferring leadership to this node")
        campaign(raft, is_transfer=True)


def _log_election(raft: Raft, cause: str) -> None:
    message = f"starting an election, because {cause} (term {raft.term})"
    raft.send(Local.EVENT_LOOP, LogLine(severity="info", reason="election", message=message))


def _may_campaign(raft: Raft) -> bool:
    """Return whether this node may start an election.

    Only voters campaign. A removed voter may still do so until its removal is committed, because
    its log may be the only one that can win (§4.2.2).
    """
    if not _may_vote(raft) or raft.exit_at_us:
        return False
    if not raft.config.has_initial_config:
        # A leader without the restored state would bootstrap an empty cluster.
        return not raft.is_restored or raft.snapshot_index > 0
    configs = (raft.config, raft.config_history.committed)
    return any(config.is_voter(raft.name, raft.disk_id) for config in configs)


def _other_voters(raft: Raft) -> list[Peer]:
    return [raft.peer(name) for name in raft.config.voters if name != raft.name]


# -- Voting --------------------------------------------------------------------------------------
def handle_pre_vote(raft: Raft, role: Role, sender: Peer, msg: PreVote) -> None:
    """Respond whether this node would vote for the sender, without changing its term or vote."""
    has_leader = isinstance(role, Leader) or has_active_leader(raft)
    is_free = not has_leader and not raft.log_writer.is_writing_vote
    can_vote = msg.term > raft.term and is_free and _may_vote(raft)
    granted = can_vote and _is_log_up_to_date(raft, sender, msg)

    # The sender may lack the last leader's newest entries, and so may be unable to win. If this
    # node has a newer log, it campaigns at once instead of waiting for its own election timeout.
    is_ahead = (raft.log.last.term, raft.log.last.index) > (msg.last_term, msg.last_index)
    if raft.failover is not None:
        if granted:
            granted = _support_if_best(raft, raft.failover, _rank(sender, msg))
        is_ahead = _own_rank(raft, msg.term) > max(_rank(sender, msg), raft.failover.best_rank)
    if not isinstance(role, Candidate) and can_vote and is_ahead and _may_campaign(raft):
        role.reschedule_election(raft.now.us)

    response = PreVoteResponse(
        term=raft.term,
        requested_term=msg.term,
        granted=granted,
        acknowledged=raft.member_acks,
    )
    raft.send(sender, response)


def handle_request_vote(raft: Raft, role: Role, sender: Peer, msg: RequestVote) -> None:
    """Vote for at most one candidate per term, and persist the vote before sending it."""
    # A pre-candidate that has not voted for itself can respond as a follower.
    if isinstance(role, PreCandidate) and role.candidacy is None:
        raft.become_follower(raft.term)
    can_vote = (
        isinstance(raft.role, Follower)
        and raft.role.leader is None
        and raft.voted_for in (NO_VOTE, sender.disk_id)
        and _may_vote(raft)
    )
    if can_vote and _is_log_up_to_date(raft, sender, msg):
        raft.grant_vote(sender)
        raft.persist(send_after_sync=((sender, VoteResponse(raft.term, granted=True)),))
    else:
        raft.send(sender, VoteResponse(raft.term, granted=False))

    # Two candidates in one term may split the vote. In a failover, the better one tries again soon.
    failover = raft.failover
    if failover and isinstance(role, Candidate) and _own_rank(raft, msg.term) > _rank(sender, msg):
        role.reschedule_election(raft.now.us + failover.retry_interval_us)


def _support_if_best(raft: Raft, failover: Failover, rank: Rank) -> bool:
    """Return whether no better candidate is known. If so, this node stops its own campaign."""
    failover.record_candidate(rank)
    if rank < failover.best_rank or (_may_campaign(raft) and rank < _own_rank(raft, rank.term)):
        return False
    raft.become_follower(raft.term)
    return True


def _rank(candidate: Peer, msg: PreVote | RequestVote) -> Rank:
    return Rank(msg.term, msg.last_term, msg.last_index, candidate.name)


def _own_rank(raft: Raft, term: int) -> Rank:
    return Rank(term, raft.log.last.term, raft.log.last.index, raft.name)


def has_active_leader(raft: Raft) -> bool:
    """Return whether there is a working leader, which candidates must not disrupt (§4.2.3)."""
    role = raft.role
    if isinstance(role, Leader):
        return not role.has_lost_quorum(raft.now.us)
    if isinstance(role, Follower) and role.leader is not None:
        return raft.now.us - role.last_contact_us < raft.timing.election_us_min
    return False


def _may_vote(raft: Raft) -> bool:
    """Return False for a joining node until its log contains a configuration."""
    return raft.config.has_initial_config or not raft.joining


def _is_log_up_to_date(raft: Raft, candidate: Peer, msg: PreVote | RequestVote) -> bool:
    """Return whether the candidate's log is at least as up to date as this node's (§3.6.1).

    The candidate must also still have all entries that it is known to have acknowledged; see
    `dkv_actors.core.raft.rollback_detection`.
    """
    last = raft.log.last
    is_up_to_date = (msg.last_term, msg.last_index) >= (last.term, last.index)
    return is_up_to_date and msg.last_index >= raft.acknowledged.get(candidate.disk_id)
