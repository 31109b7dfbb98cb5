"""The leader's view of one member: which entries it has, and what to send to it next.

Replication to a member is in one of three states:

    probing      The leader does not know where the two logs match. It sends one AppendEntries at
                 a time, until one is accepted.
    replicating  The leader pipelines AppendEntries, so `next_index` runs ahead of `match_index`.
    installing   The next entry has been compacted. The member downloads a snapshot, and receives
                 no AppendEntries until it has acknowledged the snapshot's index.
"""

from collections import deque
from dataclasses import dataclass

from msgspec import Struct

from dkv._ids import UNKNOWN
from dkv._limits import MS
from dkv._release import Release
from dkv_actors.core.messages.address import Peer
from dkv_actors.core.messages.entries import MAX_COMMANDS_PER_ENTRY, WINDOW_BYTES
from dkv_actors.core.messages.messages import DiskPressure, HeartbeatResponse

MAX_INFLIGHT_MESSAGES = 64

# Every node creates entry 1 from its own settings, so that entry is never replicated.
_FIRST_REPLICATED_INDEX = 2
# A member counts as having active clients for this long after it has forwarded a request. It is
# short, because most clients use a follower only until they have found the leader.
_CLIENT_ACTIVITY_US = 100 * MS
# A gateway has no more batches than this in flight, so it cannot ask about any older one.
_MAX_REMEMBERED_PROPOSALS = 2 * MAX_COMMANDS_PER_ENTRY
# Text that other members report is truncated to these lengths.
_MAX_VERSION_LENGTH = 64
_MAX_COMPONENT_LENGTH = 32


class _Inflight(Struct):
    last_index: int
    size: int
    sent_us: int


class Inflights:
    """The sliding window of AppendEntries messages that a member has not acknowledged."""

    def __init__(self) -> None:
        self._messages: deque[_Inflight] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def is_full(self) -> bool:
        """Whether the window has reached its limit in messages or in bytes."""
        return len(self._messages) >= MAX_INFLIGHT_MESSAGES or self._bytes >= WINDOW_BYTES

    def add(self, last_index: int, size: int, now_us: int) -> None:
        """Add a message whose entries end at `last_index` and take `size` bytes."""
        self._messages.append(_Inflight(last_index, size, now_us))
        self._bytes += size

    def free_through(self, index: int) -> int | None:
        """Remove the messages through `index`, and return when the newest was sent, if any."""
        sent_us = None
        while self._messages and self._messages[0].last_index <= index:
            message = self._messages.popleft()
            self._bytes -= message.size
            sent_us = message.sent_us
        return sent_us

    def reset(self) -> None:
        """Empty the window."""
        self._messages.clear()
        self._bytes = 0


@dataclass(slots=True)
class ReportedStatus:
    """What a member has reported about itself in its last heartbeat response.

    Attributes:
        disk_pressure: How full the member's disk is, as a `DiskPressure` value.
        accepts_entries: Whether its disk and its log have room. Otherwise it drops entries.
        stalled_component: The part of the member that is not making progress, or "".
        bootstraps_alone: Whether the member would start a new cluster by itself if it were wiped.
        release: The member's version and supported features, or None before its first response.
        boot_id: If the member has another boot id by now, `release` may be out of date.
    """

    disk_pressure: int = DiskPressure.NONE
    accepts_entries: bool = True
    stalled_component: str = ""
    bootstraps_alone: bool = False
    release: Release | None = None
    boot_id: int = UNKNOWN

    def update(self, msg: HeartbeatResponse, boot_id: int) -> None:
        """Take the status from a heartbeat response."""
        self.disk_pressure = msg.disk_pressure
        self.accepts_entries = msg.disk_pressure < DiskPressure.CRITICAL and not msg.is_log_full
        self.stalled_component = msg.stalled[:_MAX_COMPONENT_LENGTH]
        self.bootstraps_alone = msg.bootstraps_alone
        release = self.release
        if release is None or release.level != msg.feature_level or release.version != msg.version:
            self.release = Release(msg.feature_level, msg.version[:_MAX_VERSION_LENGTH])
        self.boot_id = boot_id


@dataclass(slots=True)
class SendPriority:
    """Which updates a member is sent without delay; see `dkv_actors.core.raft.replication`.

    The leader sends at once to the fastest majority, and to members with active clients. To save
    CPU, it batches its messages to the others for a few milliseconds.

    Attributes:
        in_write_quorum: Whether the member was in the majority that committed the last entry.
        in_read_quorum: Whether the member was in the majority that confirmed the last heartbeat.
        has_clients_until_us: Until this time, the member is assumed to have active clients.
        awaited_index: The member's clients are waiting for this index to be committed.
    """

    in_write_quorum: bool = True
    in_read_quorum: bool = True
    has_clients_until_us: int = 0
    awaited_index: int = 0


class Progress:
    """The state of replication to one member, for one term.

    Attributes:
        name: The member's name.
        peer: The destination for messages to the member.
        disk_id: The id of the member's data directory according to the configuration. UNKNOWN
            while the cluster bootstraps.
        acked_disk_id: The disk id that the acknowledgements came from, or UNKNOWN before the first.
        match_index: The highest index that the member has acknowledged in this term.
        next_index: The index of the next entry to send.
        required_index: The highest index that the member must still have, counting earlier terms
            too. A member with a shorter log has lost entries that it had acknowledged.
        probing: Whether the member is in the probing state.
        installing: Whether the member is in the installing state, which overrides `probing`.
        fetch_index: The first index that is being read from disk for this member, or 0.
        sent_commit_index: The last commit index that was sent to the member.
        sent_round: The last heartbeat round that was sent to the member.
        acked_round: The last heartbeat round that the member has acknowledged.
        last_sent_us: When an AppendEntries or a part of a snapshot was last sent.
        last_contact_us: When the member last responded.
        caught_up_us: When the member last had all committed entries.
        behind_since_us: Since when the member has lacked entries without making progress, or 0.
    """

    def __init__(self, name: str, next_index: int, now_us: int, required_index: int = 0) -> None:
        self.name = name
        self.peer = Peer(name, UNKNOWN, UNKNOWN)
        self.disk_id = UNKNOWN
        self.acked_disk_id = UNKNOWN

        self.match_index = 0
        self.next_index = next_index
        self.required_index = required_index
        self.probing = True
        self.installing = False
        self.fetch_index = 0
        self._inflights = Inflights()

        self.sent_commit_index = 0
        self.sent_round = 0
        self.acked_round = 0
        self._round_after_payload = 0
        self.priority = SendPriority()
        self._proposals: deque[tuple[int, int]] = deque(maxlen=_MAX_REMEMBERED_PROPOSALS)

        self.last_sent_us = now_us
        self.last_contact_us = now_us
        self.caught_up_us = now_us
        self.behind_since_us = 0
        self.status = ReportedStatus()

    # -- Identity --------------------------------------------------------------------------------
    def can_bind(self, disk_id: int) -> bool:
        """Return whether nothing in this object was recorded for a different disk."""
        return self.disk_id in (UNKNOWN, disk_id) and self.acked_disk_id in (UNKNOWN, disk_id)

    def bind(self, disk_id: int, peer: Peer) -> None:
        """Tie this object to the disk that the configuration lists for the member."""
        self.disk_id = disk_id
        self.peer = peer

    def update_peer(self, peer: Peer) -> None:
        """Address further messages to `peer`, which has a new boot id if the member restarted."""
        self.peer = peer

    # -- State transitions -----------------------------------------------------------------------
    def probe_from(self, next_index: int) -> None:
        """Enter the probing state, and go back to `next_index`."""
        self.probing = True
        self.next_index = max(next_index, self.match_index + 1, _FIRST_REPLICATED_INDEX)
        self._inflights.reset()

    def start_snapshot(self, now_us: int) -> None:
        """Enter the installing state."""
        self.installing = True
        self.fetch_index = 0
        self.last_sent_us = now_us
        self._inflights.reset()

    def record_ack(self, disk_id: int, index: int) -> int | None:
        """Record that the member has the log through `index`, and enter the replicating state.

        Acknowledgements can arrive out of order, so `match_index` never decreases.

        Returns:
            When the newest acknowledged AppendEntries was sent, or None if none was in flight.
        """
        assert self.acked_disk_id in (UNKNOWN, disk_id), (self.name, self.acked_disk_id, disk_id)
        self.acked_disk_id = disk_id
        sent_us = self._inflights.free_through(index)
        if self.probing:
            self._inflights.reset()
            self.probing = False
        self.installing = False
        if index > self.match_index:
            self.reset_stall_timer()
        self.next_index = max(self.next_index, index + 1)
        self.match_index = max(self.match_index, index)
        self.required_index = max(self.required_index, index)
        return sent_us

    def pause_for_fetch(self, index: int) -> None:
        """Stop sending until the entries from `index` on have been read from disk."""
        self.fetch_index = index

    def resume_after_fetch(self) -> None:
        """Allow sending again after `pause_for_fetch`."""
        self.fetch_index = 0

    # -- Sending ---------------------------------------------------------------------------------
    @property
    def has_inflight(self) -> bool:
        """Whether entries were sent that the member has not acknowledged."""
        return bool(self._inflights)

    @property
    def can_send(self) -> bool:
        """Whether another AppendEntries may be sent now."""
        if self.fetch_index or self.installing or not self.status.accepts_entries:
            return False
        if self.probing:
            return not self.has_inflight
        return not self._inflights.is_full

    def record_sent(self, last_index: int, size: int, now_us: int) -> None:
        """Record that `size` bytes of entries, ending at `last_index`, were sent."""
        self._inflights.add(last_index, size, now_us)
        self.record_payload_sent()
        if not self.probing:
            self.next_index = max(self.next_index, last_index + 1)

    def record_payload_sent(self) -> None:
        """Record that entries or a chunk were sent, which a retransmission may repeat in full."""
        self._round_after_payload = self.sent_round + 1

    @property
    def is_payload_in_transit(self) -> bool:
        """Whether the last batch of entries, or chunk, may still arrive.

        A connection delivers in order, so it has arrived or is lost once the member acknowledges a
        later heartbeat.
        """
        return self.acked_round < self._round_after_payload

    def record_commit_sent(self, commit_index: int) -> None:
        """Record that the member was sent this commit index along with another message."""
        self.sent_commit_index = commit_index

    def record_heartbeat_sent(self, heartbeat_round: int, commit_index: int) -> None:
        """Record that a heartbeat was sent."""
        self.sent_round = heartbeat_round
        self.sent_commit_index = commit_index

    def record_heartbeat_ack(self, heartbeat_round: int) -> None:
        """Record that the member has acknowledged a heartbeat round."""
        self.acked_round = max(self.acked_round, heartbeat_round)

    def restart_resend_timer(self, now_us: int) -> None:
        """Postpone retransmission, because replication to this member is active."""
        self.last_sent_us = now_us

    # -- Forwarded proposals ---------------------------------------------------------------------
    def record_proposal(self, boot_id: int, batch: int) -> None:
        """Remember that a batch from this run of the member was appended."""
        self._proposals.append((boot_id, batch))

    def find_missing_proposals(self, boot_id: int, batches: tuple[int, ...]) -> tuple[int, ...]:
        """Return those batches from this run of the member that were not appended in this term."""
        appended = set(self._proposals)
        return tuple(batch for batch in batches if (boot_id, batch) not in appended)

    # -- Priority --------------------------------------------------------------------------------
    def prioritize_writes(self) -> None:
        """Send entries without delay, so that the member can be in the next commit's majority."""
        self.priority.in_write_quorum = True

    def expedite(self, index: int) -> None:
        """Send the entries through `index`, and their commit index, without delay."""
        self.priority.awaited_index = max(self.priority.awaited_index, index)

    def prioritize_for_clients(self, awaited_index: int, now_us: int) -> None:
        """Send updates without delay, because the member's clients wait for `awaited_index`."""
        self.expedite(awaited_index)
        self.priority.has_clients_until_us = now_us + _CLIENT_ACTIVITY_US

    def update_write_priority(self, commit_index: int) -> None:
        """Prefer this member for writes if it has helped to commit `commit_index`."""
        self.priority.in_write_quorum = self.match_index >= commit_index

    def update_read_priority(self, confirmed_round: int) -> None:
        """Prefer this member for reads if it has helped to confirm the heartbeat round."""
        self.priority.in_read_quorum = self.acked_round >= confirmed_round

    # -- Health ----------------------------------------------------------------------------------
    def record_contact(self, now_us: int, *, is_caught_up: bool = False) -> None:
        """Record that the member has responded, and whether it has proved to be caught up."""
        self.last_contact_us = now_us
        if is_caught_up:
            self.caught_up_us = now_us

    def start_stall_timer(self, now_us: int) -> None:
        """Start measuring how long the member lacks entries, unless the timer is running."""
        if not self.behind_since_us:
            self.behind_since_us = now_us

    def reset_stall_timer(self) -> None:
        """Stop the stall timer."""
        self.behind_since_us = 0
