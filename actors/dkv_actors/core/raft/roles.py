"""The state that a node has only as a follower, candidate or leader (thesis Figure 3.1).

Every role change creates a new object, which lives for at most one term, so no field ever has to
be reset. The `become_*` methods of `core.Raft` change the role.
"""

from collections import deque
from typing import NamedTuple

from msgspec import Struct

from dkv._ids import UNKNOWN
from dkv_actors.core.counters import Histogram
from dkv_actors.core.messages.address import Peer
from dkv_actors.core.messages.messages import RequestVote
from dkv_actors.core.raft.configuration import Configuration
from dkv_actors.core.raft.leader_state import (
    ClusterClock,
    LeadershipTransfer,
    ReadIndexQueue,
    SendSchedule,
)
from dkv_actors.core.raft.progress import Progress
from dkv_actors.core.raft.quorum import majority, majority_value
from dkv_actors.core.timing import Timing

# The leader remembers this many periodic heartbeats, to estimate the age of forwarded requests and
# the lag of learners.
HEARTBEAT_HISTORY_LENGTH = 256


class Role:
    """The base class of all roles.

    Attributes:
        deadline: When the election timer expires or, for a leader, when the next periodic
            heartbeat is due. In monotonic microseconds.
        leader: The leader of the current term, if known. Its ids are taken from its messages,
            because the local configuration may not list the leader yet.
        round: The sequence number of the leader's latest heartbeat that this node knows of.
    """

    def __init__(self, deadline: int) -> None:
        self.deadline = deadline
        self.leader: Peer | None = None
        self.round = 0

    def reschedule_election(self, deadline_us: int) -> None:
        """Move the election timer of a node that is not the leader."""
        assert not isinstance(self, Leader)
        self.deadline = deadline_us


class Follower(Role):
    """The state of a follower.

    Attributes:
        last_contact_us: When the last message from the leader arrived.
        verified_index: The log is known to match the current leader's log through this index. Later
            entries may be left over from an earlier leader. A new commit index can arrive before
            the AppendEntries that replaces them, so a follower never commits beyond this index.
        passed_rollback_check: Whether the log contains everything that the leader knows this node
            to have acknowledged. It may not if the disk was restored from an older copy; see
            `dkv_actors.core.raft.rollback_detection`.
        next_maintenance_us: Heartbeats trigger periodic work, such as trimming the log. They can be
            very frequent, so those that arrive before this time skip that work.
    """

    def __init__(self, now_us: int, election_timeout_us: int) -> None:
        super().__init__(now_us + election_timeout_us)
        self._election_timeout_us = election_timeout_us
        self.last_contact_us = 0
        self.verified_index = 0
        self.passed_rollback_check = False
        self.next_maintenance_us = 0

    def follow(self, leader: Peer, now_us: int) -> None:
        """Record a message from the leader of this term, and restart the election timer."""
        assert self.leader is None or self.leader.name == leader.name, (self.leader, leader)
        self.leader = leader
        self.last_contact_us = now_us
        self.deadline = now_us + self._election_timeout_us

    def record_heartbeat(self, leader: Peer, heartbeat_round: int, now_us: int) -> None:
        """Like `follow`, but also remember the heartbeat's round."""
        self.follow(leader, now_us)
        self.round = heartbeat_round

    def pass_rollback_check(self) -> None:
        """Record that the leader's information shows no sign of lost entries."""
        self.passed_rollback_check = True

    def confirm_match(self, index: int) -> None:
        """Record that the log matches the leader's log through `index`."""
        self.verified_index = max(self.verified_index, index)

    def defer_maintenance(self, until_us: int) -> None:
        """Keep heartbeats from triggering periodic work before the given time."""
        self.next_maintenance_us = until_us


class Campaign(Role):
    """The base class of the roles that collect votes.

    Attributes:
        votes: The disk id of each node that granted its vote, by name. During bootstrap a node may
            be wiped and vote again with a new disk id. It still counts only once.
    """

    def __init__(self, deadline: int) -> None:
        super().__init__(deadline)
        self.votes: dict[str, int] = {}

    def record_vote(self, config: Configuration, voter: Peer, *, granted: bool) -> bool:
        """Count a response, and return whether this node now has enough votes."""
        if granted and config.is_voter(voter.name, voter.disk_id):
            self.votes[voter.name] = voter.disk_id
        return len(self.votes) >= config.votes_needed


class Candidate(Campaign):
    """Collects votes. Its own vote counts only once that vote is on disk.

    Attributes:
        request: The vote request of this election.
        resend_at_us: When to repeat the request; see `election.resend_vote_requests`.
    """

    def __init__(self, deadline: int, request: RequestVote, resend_at_us: int) -> None:
        super().__init__(deadline)
        self.request = request
        self.resend_at_us = resend_at_us

    def schedule_resend(self, at_us: int) -> None:
        """Schedule the next repetition of the vote request."""
        self.resend_at_us = at_us


class PreCandidate(Campaign):
    """Collects pre-votes. It has not voted for itself in the next term, so it may yet give way.

    Attributes:
        candidacy: This node's campaign in the current term, if that has timed out. Its votes may
            only be late, and still count.
    """

    def __init__(self, deadline: int, candidacy: Candidate | None) -> None:
        super().__init__(deadline)
        self.candidacy = candidacy


class _SentHeartbeat(NamedTuple):
    round: int
    sent_us: int
    commit_index: int


class _UncommittedEntry(Struct):
    index: int
    appended_us: int


class Leader(Role):
    """The state of a leader.

    Attributes:
        first_index: The index of the first entry of this term.
        progress: The replication state of every member that has joined, by name. The dict is
            replaced instead of modified, because the metrics thread iterates over it.
        own_progress: The leader's own element of `progress`, or None if the latest configuration
            removes the leader.
        followers: All members other than the leader, including learners.
        voters: All voters, including the leader if it is one.
        follower_acks_needed: How many other voters the leader needs for a majority.
        clock: The cluster time.
        send_schedule: The fastest majority is sent new entries at once, and the other members get
            them later in batches. This decides when those batches are due.
    """

    def __init__(
        self,
        *,
        me: Peer,
        timing: Timing,
        now_us: int,
        first_index: int,
        cluster_time_ms: int,
    ) -> None:
        super().__init__(now_us)
        self.leader = me
        self.first_index = first_index
        self._me = me
        self._timing = timing

        self.progress: dict[str, Progress] = {}
        self.own_progress: Progress | None = None
        self.followers: list[Progress] = []
        self.voters: list[Progress] = []
        self.follower_acks_needed = 0

        self.send_schedule = SendSchedule(first_index)
        self.reads = ReadIndexQueue()
        self.transfer = LeadershipTransfer()
        self.clock = ClusterClock(cluster_time_ms, now_us, max_step_us=timing.election_us_min)

        self._quorum_active_until_us = 0
        self._heartbeats: deque[_SentHeartbeat] = deque(maxlen=HEARTBEAT_HISTORY_LENGTH)
        self._uncommitted: deque[_UncommittedEntry] = deque()

    # -- Members ---------------------------------------------------------------------------------
    def track_members(self, config: Configuration, progress: dict[str, Progress]) -> None:
        """Switch to a new configuration, given the progress of each member that has joined."""
        me = self._me
        self.voters = [progress[name] for name in config.voters]
        self.progress = progress
        self.own_progress = progress[me.name] if config.is_member(me.name, me.disk_id) else None
        self.followers = [member for member in progress.values() if member.name != me.name]
        self.follower_acks_needed = majority(len(self.voters))
        if config.is_voter(me.name, me.disk_id):
            self.follower_acks_needed -= 1

    def find_progress(self, peer: Peer) -> Progress | None:
        """Return a sender's progress, or None if its name and disk id are not a member's."""
        progress = self.progress.get(peer.name)
        if progress is not None and progress.disk_id in (UNKNOWN, peer.disk_id):
            return progress
        return None

    def has_lost_quorum(self, now_us: int) -> bool:
        """Return whether no majority has responded recently (CheckQuorum, thesis §6.2).

        Such a leader steps down, so that clients do not keep waiting for it.
        """
        if now_us <= self._quorum_active_until_us:
            return False
        if self.own_progress is not None:
            self.own_progress.record_contact(now_us)
        contact_us = majority_value(voter.last_contact_us for voter in self.voters)
        self._quorum_active_until_us = contact_us + self._timing.step_down_us
        return now_us > self._quorum_active_until_us

    # -- Heartbeats and forwarded requests -------------------------------------------------------
    def start_round(self) -> None:
        """Start a new heartbeat round, which the leader itself acknowledges at once."""
        self.round += 1
        if self.own_progress is not None:
            self.own_progress.record_heartbeat_ack(self.round)

    def record_periodic_heartbeat(self, now_us: int, commit_index: int) -> None:
        """Record that the current round goes to every member, and schedule the next such round."""
        self._heartbeats.append(_SentHeartbeat(self.round, now_us, commit_index))
        self.deadline = now_us + self._timing.heartbeat_us

    def commit_index_at(self, time_us: int) -> int | None:
        """Return the commit index at the first periodic heartbeat since a time, if any."""
        return next(
            (sent.commit_index for sent in self._heartbeats if sent.sent_us >= time_us), None
        )

    def record_forwarded_request(self, sender: Peer, awaited_index: int, now_us: int) -> None:
        """Prioritize a member whose clients are waiting for it to apply `awaited_index`."""
        progress = self.progress.get(sender.name)
        if progress is not None:
            progress.prioritize_for_clients(awaited_index, now_us)

    def request_age_us(self, now_us: int, sender_round: int) -> int:
        """Estimate the minimum age of a forwarded request, without comparing two nodes' clocks.

        A request can wait in a queue for a long time, for example while the leader is paused.
        `sender_round` is the last heartbeat that the sender had seen when it forwarded the request.
        So the request was sent before the next heartbeat arrived there, and the leader knows when
        it sent that heartbeat. Only periodic heartbeats count, because the extra heartbeats that
        confirm reads do not go to every member.
        """
        age_us = 0
        for heartbeat in reversed(self._heartbeats):
            if heartbeat.round <= sender_round:
                break
            age_us = now_us - heartbeat.sent_us
        return age_us

    # -- Entries ---------------------------------------------------------------------------------
    def record_append(self, index: int, now_us: int) -> None:
        """Start measuring the commit latency of a new entry."""
        self._uncommitted.append(_UncommittedEntry(index, now_us))

    def record_commit(self, index: int, now_us: int, latency: Histogram) -> None:
        """Record the latency of the entries through `index`, and which members committed them."""
        while self._uncommitted and self._uncommitted[0].index <= index:
            latency.add(now_us - self._uncommitted.popleft().appended_us)
        # To find the fastest members, the leader regularly sends one entry, at `race_index`, to all
        # of them at once. Those that help to commit it, or a later entry, are then sent new entries
        # without delay. An earlier entry says nothing about speed, because some members were sent
        # it late.
        if index >= self.send_schedule.race_index:
            for progress in self.followers:
                progress.update_write_priority(index)
