"""Hands the leadership to a healthier voter when the leader is low on space, stalled or slow.

If no member can store entries, a stalled leader stays, because no election could help. Leases do
not expire meanwhile. The target's disk may be slow too, so one that responds to heartbeats gets 3
seconds more than the election timeout. If its disk has only just hung, writes pause for that long.

A slow leader hands over only if its log is half a sync behind the commits for eight syncs, with no
more than brief pauses. That takes a majority that syncs twice as fast or more, and a steady load.
One that catches up between writes stays. Handing over as soon as the log lags by 3 seconds would
also depose a leader whose syncs take the supported 600 ms.
"""

from dkv._limits import MS
from dkv_actors.core.health import stall_problem
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import LogLine
from dkv_actors.core.raft import transfer
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.member_health import get_health, is_alive
from dkv_actors.core.raft.quorum import majority
from dkv_actors.core.raft.roles import Leader
from dkv_actors.core.timing import STALL_US

# A state machine can be busy without being stalled. If it applies no waiting entry for this many
# stall timeouts, the leader transfers its leadership all the same.
_SLOW_APPLY_STALL_TIMEOUTS = 10

# The slowest syncs that dkv supports take 600 ms. A leader with such a disk stays.
_MAX_SYNC_US = 700 * MS
# A checkpoint sets any log back, but for only about five syncs.
_MAX_SYNCS_BEHIND = 8
# Even a slow log can be level for a moment when a sync ends, so that must not restart the count.
# Instead, it cancels this many times as much time behind. A log that is as fast as the others is
# level for at least half of the time.
_RECOVERY_RATE = 3


class Handover:
    """Watches the health of this node during one term as leader."""

    def __init__(self, raft: Raft, leader: Leader) -> None:
        self._raft = raft
        self._leader = leader
        self._low_disk_since_us = 0
        self._durable_index = raft.state_machine.durable_index
        self._last_apply_progress_us = raft.now.us
        self._backoff_until_us = 0
        self._log_behind_us = 0

    def check(self) -> None:
        """Start a transfer if one would help. Call this with each periodic heartbeat."""
        self._hand_over_if_disk_low()
        self._hand_over_if_stalled()
        self._hand_over_if_outpaced()

    def _hand_over_if_disk_low(self) -> None:
        """Transfer leadership if this node is low on disk space and a majority has more space.

        A leader without disk space rejects writes for the whole cluster.
        """
        raft = self._raft
        leader = self._leader
        if not raft.disk_pressure or leader.transfer.target:
            self._low_disk_since_us = 0
            return
        if not self._low_disk_since_us:
            self._low_disk_since_us = raft.now.us
        # All disks may have filled up at the same moment, and then a transfer would not help. So
        # wait until the other members have had time to report their own disk pressure.
        if raft.now.us - self._low_disk_since_us < raft.timing.election_us_max:
            return
        voters_with_space = {
            voter.name
            for voter in leader.voters
            if voter.name != raft.name
            and voter.acked_round > 0  # It has answered a heartbeat, so its status is known.
            and is_alive(raft, voter)
            and voter.status.disk_pressure < raft.disk_pressure
        }
        targets = [
            name for name in transfer.healthy_targets(raft, leader) if name in voters_with_space
        ]
        if targets and len(voters_with_space) >= majority(len(leader.voters)):
            raft.counters.add("transfers_disk_pressure")
            transfer.start(raft, leader, targets[0])

    def _hand_over_if_stalled(self) -> None:
        """Transfer leadership to a healthy voter if this node is stalled.

        Every write passes through the leader. Requests would pile up on a stalled leader, and the
        whole cluster would stop accepting writes even though the other members are healthy. A
        successor that is low on disk space will do, because it can still expire and compact.
        """
        raft = self._raft
        leader = self._leader
        problem = stall_problem(raft.stalled_component)
        is_slow = self._track_apply() > _SLOW_APPLY_STALL_TIMEOUTS * STALL_US
        if not problem and is_slow:
            # No thread hangs, but entries are waiting. This happens, for example, while a large
            # database is verified after a restart.
            problem = "is applying log entries too slowly"
        if not problem:
            return
        targets = [
            name
            for name in transfer.eligible_targets(raft, leader)
            if get_health(raft, leader, name).stores_entries
        ]
        self._hand_over(targets, problem)

    def _hand_over_if_outpaced(self) -> None:
        """Transfer leadership if this node's log is slow, and stays behind the commits.

        The lag is measured in this node's own syncs, so a load that slows all disks does not count.
        """
        raft = self._raft
        leader = self._leader
        # When a sync ends, the log may lack only what arrived during it, so allow half that time.
        # The commit index is only recorded at heartbeats, so look back one more interval.
        lag_us = raft.log_sync_us // 2 + raft.timing.heartbeat_us
        is_behind = raft.persisted_index < (leader.commit_index_at(raft.now.us - lag_us) or 0)
        interval_us = raft.timing.heartbeat_us
        if raft.log_sync_us <= _MAX_SYNC_US:
            self._log_behind_us = 0
        elif not is_behind:
            self._log_behind_us = max(self._log_behind_us - _RECOVERY_RATE * interval_us, 0)
        elif self._log_behind_us < _MAX_SYNCS_BEHIND * raft.log_sync_us:
            self._log_behind_us += interval_us
        else:
            targets = transfer.healthy_targets(raft, leader)
            self._hand_over(targets, "syncs far more slowly than the others; check its disk")

    def _hand_over(self, targets: list[str], problem: str) -> None:
        """Start a transfer to the first target, if any, unless one has just been started."""
        raft = self._raft
        leader = self._leader
        if targets and not leader.transfer.target and raft.now.us >= self._backoff_until_us:
            # Writes wait during a transfer, so a failed transfer must not be repeated at once.
            self._backoff_until_us = raft.now.us + raft.timing.election_us_max + STALL_US
            message = f"transferring leadership to {targets[0]}, because this node {problem}"
            raft.send(
                Local.EVENT_LOOP,
                LogLine(severity="warning", reason="disk_stalled", message=message),
            )
            transfer.start(raft, leader, targets[0])

    def _track_apply(self) -> int:
        """Return for how many microseconds the state machine has had work but made no progress."""
        raft = self._raft
        durable_index = raft.state_machine.durable_index
        is_idle = durable_index >= raft.state_machine.dispatched_index
        if is_idle or durable_index > self._durable_index:
            self._durable_index = durable_index
            self._last_apply_progress_us = raft.now.us
        return raft.now.us - self._last_apply_progress_us
