"""What a node knows only in its present role (Figure 2 of Raft).

Each object lasts for one term at most, so nothing has to be reset. The rules are functions in other
files; `election` changes the role.
"""

from collections import deque

from dkv.ids import UNKNOWN
from dkv.limits import EXPIRY_GRACE_US, MS, NEVER_US, SECOND
from dkv.messages.address import Destination, Peer
from dkv.messages.messages import RequestVote
from dkv.raft.configuration import Configuration
from dkv.raft.progress import Progress

HEARTBEAT_HISTORY_LENGTH = 256  # regular heartbeats, from which a leader tells the age of a letter


class Role:
    def __init__(self, deadline: int) -> None:
        self.deadline = deadline  # of the election timeout, or of a leader's next regular heartbeat
        # With the disk that the leader itself stated: this log may not know that disk yet.
        self.leader: Peer | None = None
        self.round = 0  # the leader's latest round of heartbeats, as far as this node knows


class Follower(Role):
    """`verified` is the last index at which an Append of this term matched the leader's log.

    A commit index, in any letter, counts only up to there. A Commit may overtake the Append that
    replaces this log's wrong entries (those of a leader that lost its term before a majority had
    them).
    """

    def __init__(self, now_us: int, timeout_us: int) -> None:
        super().__init__(now_us + timeout_us)
        self.timeout_us = timeout_us  # drawn once per term, not per letter
        self.heard_us = 0
        self.verified = 0
        self.is_disk_checked = False  # the log has all that this leader knows the disk to have held
        self.chores_us = 0  # from when on a heartbeat also brings chores

    def follow(self, peer: Peer, now_us: int) -> None:
        """`peer` is the leader of this term and was heard just now."""
        assert self.leader is None or self.leader.name == peer.name, (self.leader, peer)
        self.leader, self.heard_us, self.deadline = peer, now_us, now_us + self.timeout_us


class Campaign(Role):
    """The votes of one election: name → disk. If a name answers with another disk, that disk has
    replaced the first. This happens only before FORMED; afterwards letters from other disks are not
    accepted."""

    def __init__(self, deadline: int) -> None:
        super().__init__(deadline)
        self.votes: dict[str, int] = {}

    def count(self, config: Configuration, peer: Peer, granted: bool) -> bool:
        """Count an answer. Returns whether the election is won."""
        if granted and config.is_voter(peer.name, peer.disk_id):
            self.votes[peer.name] = peer.disk_id
        return len(self.votes) >= config.votes_needed


class PreCandidate(Campaign):
    """Asks for pre-votes. It has not voted for itself, so it may still vote for another node."""


class Candidate(Campaign):
    """Asks for votes. Its own vote is sealed too, so it counts only once it is on disk."""

    def __init__(self, deadline: int, request: RequestVote, again_us: int) -> None:
        super().__init__(deadline)
        # see `election.ask_again`
        self.request = request
        self.again_us = again_us


class Leader(Role):
    def __init__(
        self, me: Peer, first: int, now_us: int, tick: int, durable: int, step_us: int
    ) -> None:
        super().__init__(now_us)
        self.leader = me
        self.first = first  # of its own term; entries before it do not commit by counting (§5.4.2)
        self._clock_ms = float(tick)
        self._clock_us = now_us
        self._clock_step_us = step_us

        # The members; see `leader.follow_configuration`.
        self.progress: dict[str, Progress] = {}  # of every member that has a disk
        self.own: Progress | None = None  # None: the newest configuration removes this disk
        self.others: list[Progress] = []
        self.voters: list[Progress] = []
        self.others_needed = 0  # so many other voters are a majority with this node
        self.others_space = 0  # see `space_of_others`
        self.followed_until_us = 0  # until then, the majority was heard recently enough

        # See `replication`.
        self.beats: deque[tuple[int, int]] = deque(
            maxlen=HEARTBEAT_HISTORY_LENGTH
        )  # (round, when it began)
        self.race_index = first  # until this entry is committed, all members get entries at once
        self.released = first  # every member may get the entries through this one
        self.release_us = NEVER_US  # when members get what is held back
        self.uncommitted: deque[tuple[int, int]] = deque()  # (index, since us), for the metrics

        # See `reads`. The batches that wait, oldest first: (round, index, who asked, batch).
        self.reads: deque[tuple[int, int, Destination, int]] = deque()
        self.confirmed = 0  # the latest round that a majority has answered

        # See `transfer`.
        self.transferee = ""  # the next leader, during a transfer; no proposals are taken meanwhile
        self.transferee_told = False
        self.transfer_until_us = 0
        self.stall_retry_us = 0  # a stalled leader begins no transfer before this time
        self.disk_low_us = 0  # since when its own disk has been low; 0: it is not
        # when state.db last made progress
        self.durable = durable
        self.durable_us = now_us

        # What it has appended for the state machine. These entries may be lost with the
        # leadership; then the next leader appends them again.
        self.ticked = 0  # the index of its last TICK
        self.grace_us = now_us + EXPIRY_GRACE_US  # nothing expires before this time
        self.compaction: tuple[bytes, ...] = ()

    def progress_of(self, peer: Peer) -> Progress | None:
        """The member's progress, or None if this is not the member's disk."""
        progress = self.progress.get(peer.name)
        return progress if progress and progress.member_disk in (UNKNOWN, peer.disk_id) else None

    def note_clients(self, now_us: int, peer: Peer, index: int) -> None:
        """Clients of this member wait until it has applied `index`. More will follow, so it gets
        entries at once for a second."""
        progress = self.progress.get(peer.name)
        if progress is not None:
            progress.awaited = max(progress.awaited, index)
            progress.clients_until_us = now_us + SECOND

    def tick(self, now_us: int) -> int:
        """Cluster time in ms. It continues from the log's last tick by this node's monotonic clock.
        One turn adds at most one election timeout, so that sessions do not expire because of an
        outage."""
        passed = min(now_us - self._clock_us, self._clock_step_us)
        self._clock_us = now_us
        self._clock_ms += max(passed, 0) / MS
        return int(self._clock_ms)

    def space_of_others(self) -> int:
        """How full the disks of the best voters are that make a majority with the leader. So one
        full disk of three does not stop the others."""
        spaces = sorted(p.space for p in self.voters if p is not self.own)
        return spaces[self.others_needed - 1] if self.others_needed else 0

    def age_us(self, now_us: int, last_heard: int) -> int:
        """The minimum age of a letter whose sender had last heard the round `last_heard`. (A letter
        may have waited in a queue for long, because this node was stopped.)"""
        age_us = 0
        for round_, began_us in reversed(self.beats):  # other rounds do not go to every member
            if round_ <= last_heard:
                break
            age_us = now_us - began_us
        return age_us
