"""Expires leases and client sessions through the log.

Replicas must expire the same leases at the same log index, so they cannot use their own clocks.
Instead, the leader stamps every entry with the cluster time. The state machine reports its next
expiry time. When that time has come, the leader appends an EXPIRE entry, and applying that entry
performs the expiry.
"""

from dkv._limits import MAX_IMPLICIT_DELETE_BYTES
from dkv_actors.consensus.write_admission import WriteAdmission
from dkv_actors.core.limits import EXPIRY_GRACE_US
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.messages.messages import NextExpiry
from dkv_actors.core.raft import proposals
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.member_health import replication_timeout_us
from dkv_actors.core.raft.roles import Leader

# While leases exist, the cluster time is written to the log at least this often.
CLOCK_CHECKPOINT_INTERVAL_MS = 1_000


class LeaseExpiry:
    """Appends the EXPIRE entries of one term. If one is lost, the next leader appends another.

    Clients cannot renew their leases during an election, while the leader rejects all writes, or
    while stalled disks hold up the log. Nothing expires for a grace period afterwards.
    """

    def __init__(self, raft: Raft, leader: Leader, admission: WriteAdmission) -> None:
        self._raft = raft
        self._leader = leader
        self._admission = admission
        # A renewal may have to wait for the largest entry, which takes up to an election timeout.
        self._grace_us = max(EXPIRY_GRACE_US, raft.timing.election_us_max)
        self._grace_until_us = raft.now.us + self._grace_us
        self._last_expire_index = 0
        self._applied_index = raft.state_machine.applied_index
        self._last_progress_us = raft.now.us

    def postpone(self) -> None:
        """Restart the grace period, because clients cannot renew. The cluster time runs on."""
        now_us = self._raft.now.us
        self._grace_until_us = now_us + self._grace_us
        self._leader.clock.advance(now_us)

    def propose(self, expiry: NextExpiry) -> None:
        """Append an EXPIRE entry if one is due according to the state machine's latest report."""
        if self._is_log_held_up():
            self.postpone()
        if not expiry.cluster_time_ms:
            return
        raft = self._raft
        time_ms = self._leader.clock.advance(raft.now.us)
        if self._is_due(expiry, time_ms):
            if self._admission.reserve(MAX_IMPLICIT_DELETE_BYTES) is None:
                proposals.append_entry(raft, self._leader, EntryKind.EXPIRE)
                self._last_expire_index = raft.log.last.index
        elif expiry.has_leases and time_ms - raft.cluster_time_ms >= CLOCK_CHECKPOINT_INTERVAL_MS:
            # The next leader continues the cluster time from the last entry, which may be old in an
            # idle cluster. An election would then set the clock back and so extend every lease.
            # This empty entry records the current time.
            proposals.append_entry(raft, self._leader, EntryKind.NOOP)

    def _is_log_held_up(self) -> bool:
        """Return whether entries wait and none is applied, so that renewals may be stuck too."""
        raft = self._raft
        applied_index = raft.state_machine.applied_index
        if applied_index > self._applied_index or applied_index >= raft.log.last.index:
            self._applied_index = applied_index
            self._last_progress_us = raft.now.us
        return raft.now.us - self._last_progress_us > replication_timeout_us(raft)

    def _is_due(self, expiry: NextExpiry, cluster_time_ms: int) -> bool:
        return (
            expiry.cluster_time_ms <= cluster_time_ms
            # A report from before the last EXPIRE entry was applied is out of date.
            and expiry.applied_index >= self._last_expire_index
            and self._raft.now.us >= self._grace_until_us
        )
