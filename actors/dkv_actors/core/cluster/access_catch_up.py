"""Decides how much of the log a node must apply before it may check clients' permissions.

Grants, revocations and users are part of the state, so a node that replays the log passes through
all their earlier versions, starting with "everybody may do everything". Writes and linearizable
reads are safe, because they are checked at a log index that the leader chooses. Other requests are
checked against the local state, so the node refuses them until it has caught up.

A node catches up after every start, and when it finds a leader again after being cut off. While it
is cut off, it cannot learn the cluster's commit index, so it only has to reach its own. That keeps
the surviving nodes readable after the quorum is lost. A new member may have received only the
oldest part of the log, so it also has to know that the entry that added it is committed.

Starting new members from a snapshot would not help a member that has restarted. `status` is always
served, because operators need it to find out why a node does not catch up.
"""

from dkv._limits import INT_MAX
from dkv_actors.core.messages.address import STATE_MACHINE
from dkv_actors.core.messages.messages import CatchUpTo
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Follower

# A node considers itself partitioned after this many election timeouts without a leader. That is
# long enough for a leader to reconnect, or for an election.
_PARTITION_ELECTION_TIMEOUTS = 2


class CatchUp:
    """Tells the state machine which log index it must reach."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._target_index = INT_MAX  # INT_MAX means that the target is not known yet.
        self._is_in_sync = False
        self._leaderless_since_us: int | None = None

    def update(self) -> None:
        """Send a `CatchUpTo` if the index has changed. Call it with Raft's periodic work."""
        raft = self._raft
        timeout_us = _PARTITION_ELECTION_TIMEOUTS * raft.timing.election_us_max
        if raft.role.leader is not None:
            self._leaderless_since_us = None
            if not self._is_in_sync:
                self._is_in_sync = self._is_committed_member() and self._has_reached_leader_commit()
                self._announce_target(raft.commit_index if self._is_in_sync else INT_MAX)
        elif self._leaderless_since_us is None:
            self._leaderless_since_us = raft.now.us
        elif raft.now.us - self._leaderless_since_us >= timeout_us:
            self._is_in_sync = False
            if self._is_committed_member():
                self._announce_target(raft.commit_index)

    def _is_committed_member(self) -> bool:
        raft = self._raft
        return raft.is_bootstrapped and raft.config_history.committed.is_member(
            raft.name, raft.disk_id
        )

    def _has_reached_leader_commit(self) -> bool:
        # A follower can learn of a leader from a snapshot offer, which lacks the commit index. That
        # index comes with the first AppendEntries or heartbeat. The same message lets the follower
        # check that its disk was not rolled back to an older copy, so `passed_rollback_check` shows
        # that such a message has arrived.
        role = self._raft.role
        if isinstance(role, Follower) and not role.passed_rollback_check:
            return False
        return self._raft.has_caught_up

    def _announce_target(self, index: int) -> None:
        if index != self._target_index:
            self._target_index = index
            self._raft.send(STATE_MACHINE, CatchUpTo(index))
