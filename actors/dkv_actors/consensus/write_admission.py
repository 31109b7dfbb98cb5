"""Decides whether the leader has the memory and the disk space for another entry."""

from dkv._errors import Code
from dkv_actors.consensus.disk_reservations import DiskReservations
from dkv_actors.core.messages.messages import DiskPressure
from dkv_actors.core.raft import proposals
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.member_health import get_health
from dkv_actors.core.raft.progress import Progress
from dkv_actors.core.raft.roles import Leader
from dkv_actors.core.raft.settings import MAX_BACKLOG_BYTES


class WriteAdmission:
    """Admits the writes of one term."""

    def __init__(self, raft: Raft, leader: Leader) -> None:
        self._raft = raft
        self._leader = leader
        self._reservations = DiskReservations(leader.first_index)
        self._quorum_disk_pressure: int = DiskPressure.NONE

    def rejection_reason(self, *, needs_space: bool) -> Code | None:
        """Return the error code with which a proposal would be rejected now, or None.

        `needs_space` is False for requests that store no values, such as deletions and lease
        renewals. These are still accepted when disk space is low. They are also allowed twice the
        usual backlog, which is the size of the entries that are not durably applied yet.
        """
        raft = self._raft
        if (code := proposals.rejection_reason(raft, self._leader)) is not None:
            return code
        backlog_bytes = raft.log_size.bytes_between(
            raft.state_machine.durable_index, raft.log.last.index
        )
        if backlog_bytes > MAX_BACKLOG_BYTES * (1 if needs_space else 2):
            return Code.BUSY
        disk_pressure = max(raft.disk_pressure, self._quorum_disk_pressure)
        if disk_pressure >= (DiskPressure.LOW if needs_space else DiskPressure.CRITICAL):
            return Code.DISK_LOW
        return None

    def reserve(self, size: int) -> Code | None:
        """Reserve `size` bytes of disk for the next entry, or return why it must be rejected."""
        return self._reservations.reserve(self._raft.log.last.index + 1, size, self._raft.disk)

    def update_quorum_disk_pressure(self) -> None:
        """Find the highest disk pressure among the followers that the next commit would rely on.

        With three voters one follower is enough, so a full disk on the other does not stop writes.
        But free space is of no use on a member that is down or cannot store entries for another
        reason.
        """
        raft = self._raft
        leader = self._leader

        def rank(voter: Progress) -> tuple[bool, bool, int]:
            # Do not wait as long as `is_alive` does, because a low disk fills up meanwhile.
            is_silent = raft.now.us - voter.last_contact_us >= raft.timing.election_us_min
            is_working = get_health(raft, leader, voter.name)._replace(disk_pressure=0).can_persist
            return is_silent, not is_working, voter.status.disk_pressure

        followers = [voter for voter in leader.voters if voter.name != raft.name]
        needed = sorted(followers, key=rank)[: leader.follower_acks_needed]
        pressures = [voter.status.disk_pressure for voter in needed]
        self._quorum_disk_pressure = max(pressures, default=DiskPressure.NONE)
