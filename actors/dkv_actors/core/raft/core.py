"""The state that all Raft roles share (thesis Figure 3.1), and its transitions.

Raft leaves disk writes to the log actor, and applying entries to the state machine. Both components
work asynchronously, so four indexes describe how far an entry has progressed:

    commit_index                    a majority has the entry on disk
    persisted_index                 this node's log has the entry on disk
    state_machine.dispatched_index  the entry was sent to the state machine
    state_machine.durable_index     the state machine has written the entry's effects to disk

They always satisfy durable_index <= dispatched_index <= commit_index. An entry is also persisted
before it is dispatched, so only a snapshot can take dispatched_index beyond persisted_index.
"""

from collections.abc import Callable
from random import Random
from typing import NamedTuple, NoReturn

from dkv._errors import Code, ExitCode, FatalError
from dkv._ids import UNKNOWN
from dkv._limits import MS, NEVER_US
from dkv_actors.core.counters import Counters, Histogram
from dkv_actors.core.messages.address import GATEWAY, LOG, Destination, Instant, Local, Outbox, Peer
from dkv_actors.core.messages.entries import CONFIGURATION_KINDS, Entry, LogPosition
from dkv_actors.core.messages.messages import (
    AdvanceBase,
    DeclareDataLost,
    DiskAck,
    DiskPressure,
    DiskSpaceChanged,
    EntryTimes,
    Installed,
    LeaderAlive,
    LogLine,
    Message,
    Refused,
    RequestVote,
    StallChanged,
)
from dkv_actors.core.raft.configuration import (
    Configuration,
    ConfigurationHistory,
    MemberRecord,
    unpack_configuration,
)
from dkv_actors.core.raft.failover import Failover
from dkv_actors.core.raft.log_size import LogSize, Segment
from dkv_actors.core.raft.log_tail import LogTail
from dkv_actors.core.raft.log_writer import LogWriter
from dkv_actors.core.raft.progress import Progress
from dkv_actors.core.raft.roles import Candidate, Follower, Leader, PreCandidate, Role
from dkv_actors.core.raft.rollback_detection import AcknowledgedIndexes
from dkv_actors.core.raft.settings import RaftSettings
from dkv_actors.core.raft.state_machine_tracker import StateMachineTracker

NO_VOTE = 0
_SLOW_VOTE_US = 250 * MS  # A write of the term and vote is logged if it takes longer.


class RecoveredState(NamedTuple):
    """The Raft state that a node reads from its data directory at startup.

    Attributes:
        name: The node name.
        disk_id: The id of the data directory.
        joining: Whether the node was added to an existing cluster rather than bootstrapping one.
        term: The current term.
        voted_for: The disk id of the candidate that this node voted for in `term`, or NO_VOTE.
        base: The position just before the first entry of the log.
        term_runs: A (first index, term) pair for each term in the log.
        entries: The last entries of the log, including all that may be uncommitted.
        config_history: The configurations in the log, oldest first.
        commit_index: The highest index that is known to be committed.
        applied_index: The last entry that the state machine has applied.
        cluster_time_ms: The last entry's timestamp on the replicated clock.
        segments: The sizes of consecutive ranges of entries, which add up to the size of the log.
        acknowledged: The log index that each member has acknowledged, and must therefore still
            have on disk; see `dkv_actors.core.raft.rollback_detection`.
        is_restored: Whether the cluster begins with the state from a backup.
    """

    name: str
    disk_id: int
    joining: bool
    term: int
    voted_for: int
    base: LogPosition
    term_runs: tuple[tuple[int, int], ...]
    entries: tuple[Entry, ...]
    config_history: tuple[Configuration, ...]
    commit_index: int
    applied_index: int
    cluster_time_ms: int
    segments: tuple[Segment, ...] = ()
    acknowledged: tuple[DiskAck, ...] = ()
    is_restored: bool = False


class ConfigChangeEvent(NamedTuple):
    """A different configuration has taken effect."""

    old_config: Configuration
    new_config: Configuration


class HeartbeatEvent(NamedTuple):
    """This node has sent or received a periodic heartbeat.

    Attributes:
        is_caught_up: Whether this node is the leader, or has reached the leader's commit index.
    """

    is_caught_up: bool


class RoleChangeEvent(NamedTuple):
    """This node has entered `role`. Whatever belonged to its previous role has ended."""

    role: Role


class DiskPressureEvent(NamedTuple):
    """A member has reported a different disk pressure to this leader."""


Event = ConfigChangeEvent | HeartbeatEvent | RoleChangeEvent | DiskPressureEvent


class Raft:
    """The Raft state of one node. Other modules read the attributes, but never assign them.

    `RecoveredState` describes the attributes that are loaded from disk.

    Attributes:
        me: This node's name, disk id and boot id.
        now: The time at which the current turn started.
        outbox: The messages to send at the end of the turn.
        events: Notifications for the code on top of Raft, which Raft never calls.
        needs_maintenance: Whether this turn must run `turn.run_maintenance`, the slower pass over
            timers, membership and log compaction.
        append_latency: Microseconds from an AppendEntries to its acknowledgement, as leader.
        commit_latency: Microseconds from appending an entry to committing it, as leader.
        role: The state of the current role. Available after `start`.
        failover: Set while this node helps to replace a leader that is known to have exited.
        log: The log, of which only the last entries are in memory.
        leader_commit_index: The commit index that a leader has reported most recently.
        min_match_index: The highest committed index that every member is known to have.
        trimmed_index: The log actor has been asked to delete the entries through this index.
        config: The latest configuration, which may not be committed yet.
        peers: The disk id and boot id that each member has used most recently.
        lookup_initial_member: Returns the addresses and key of an initial member, given its name.
        disk: The latest measurement of this node's free disk space.
        log_sync_us: How long the latest sync of this node's log took.
        stalled_component: The part of this node that is not making progress, or "".
        exit_at_us: When this node exits because it was removed, or 0 if it is still a member.
    """

    role: Role

    def __init__(
        self, state: RecoveredState, boot_id: int, settings: RaftSettings, rng: Random
    ) -> None:
        """Create the Raft state of a starting node.

        Args:
            state: What was read from the data directory.
            boot_id: A random id for this run of the process.
            settings: The timeouts and limits.
            rng: The source of randomized election timeouts.

        Raises:
            FatalError: This software is too old for the cluster's feature level.
        """
        self.name = state.name
        self.disk_id = state.disk_id
        self.joining = state.joining
        self.is_restored = state.is_restored
        self.me = Peer(state.name, state.disk_id, boot_id)
        self.settings = settings
        self.timing = settings.timing
        self._rng = rng

        self.now = Instant(0, 0)
        self.outbox: Outbox = []
        self.events: list[Event] = []
        self.needs_maintenance = True

        self.counters = Counters()
        self.append_latency = Histogram()
        self.commit_latency = Histogram()

        self.term = state.term
        self.voted_for = state.voted_for
        self.failover: Failover | None = None
        self.log = LogTail(state.base, state.term_runs, state.entries)
        self.log_size = LogSize(state.segments)
        self.log_writer = LogWriter(
            state.term, state.voted_for, state.commit_index, state.acknowledged
        )
        self.state_machine = StateMachineTracker(state.applied_index)
        self.commit_index = state.commit_index
        self.persisted_index = self.log.last.index
        self.leader_commit_index = 0
        self.min_match_index = 0
        self.trimmed_index = state.base.index
        self.cluster_time_ms = state.cluster_time_ms

        self.config_history = ConfigurationHistory(state.config_history)
        self.config_history.commit_to(state.commit_index)
        self.config = self.config_history.latest
        self.require_feature_level(self.config.feature_level)
        self.peers: dict[str, Peer] = {}
        self.lookup_initial_member: Callable[[str], MemberRecord] = MemberRecord
        self.acknowledged = AcknowledgedIndexes(state.acknowledged)

        self.disk = DiskSpaceChanged(applied_index=state.applied_index)
        self.log_sync_us = 0
        self.stalled_component = ""
        self.exit_at_us = 0

    # -- Driving Raft ----------------------------------------------------------------------------
    def start(self, lookup_initial_member: Callable[[str], MemberRecord] = MemberRecord) -> None:
        """Start as a follower without a leader. Call this before delivering any message.

        Args:
            lookup_initial_member: Returns a member's record without a disk id, given its name.
                It is used only if this node becomes the first leader of a new cluster.
        """
        self.lookup_initial_member = lookup_initial_member
        self.role = Follower(self.now.us, self._random_election_timeout())

    def start_turn(self, now: Instant) -> None:
        """Advance the clock before handling a batch of messages."""
        self.now = now

    def assert_invariants(self) -> None:
        """Check the order of the four indexes; see the module's docstring."""
        tracker = self.state_machine
        assert tracker.durable_index <= tracker.dispatched_index <= self.commit_index
        assert tracker.dispatched_index <= max(self.persisted_index, tracker.skipped_index)

    def request_maintenance(self) -> None:
        """Make the current turn run `turn.run_maintenance`."""
        self.needs_maintenance = True

    def finish_maintenance(self, *, repeat: bool) -> None:
        """Record that maintenance has run, and whether the next turn must run it again."""
        self.needs_maintenance = repeat

    def send(self, destination: Destination, msg: Message) -> None:
        """Queue a message for a local actor or another node."""
        self.outbox.append((destination, msg))

    def take_outbox(self) -> Outbox:
        """Remove and return the queued (destination, message) pairs."""
        outbox = self.outbox
        self.outbox = []
        return outbox

    def emit(self, event: Event) -> None:
        """Queue an event for the code that drives Raft."""
        self.events.append(event)

    def take_events(self) -> list[Event]:
        """Remove and return the queued events."""
        events = self.events
        self.events = []
        return events

    def observe_local_health(self, msg: DiskSpaceChanged | StallChanged) -> None:
        """Record a change in this node's health, which heartbeat responses report to the leader."""
        if isinstance(msg, DiskSpaceChanged):
            self.disk = msg
        else:
            self.stalled_component = msg.part

    @property
    def disk_pressure(self) -> DiskPressure:
        """How full this node's disk is."""
        return self.disk.disk_pressure

    @property
    def is_disk_full(self) -> bool:
        """Whether this node must refuse entries and snapshots, because it could not store them."""
        return self.disk.disk_pressure >= DiskPressure.CRITICAL

    def report_leader_contact(self, commit_index: int, silence_ms: int = 0) -> None:
        """Tell the gateway of a heartbeat, from which it judges how stale this node is.

        Args:
            commit_index: The leader's commit index.
            silence_ms: How long ago the leader last heard from this node.
        """
        lag = max(commit_index - self.state_machine.applied_index, 0)
        self.send(GATEWAY, LeaderAlive(commit_index, lag, silence_ms, bool(self.stalled_component)))

    def schedule_exit(self) -> None:
        """Plan the exit of a removed node, leaving it time to send its last messages."""
        self.exit_at_us = self.now.us + 2 * self.timing.heartbeat_us

    # -- Roles and votes -------------------------------------------------------------------------
    def become_follower(self, term: int) -> None:
        """Become a follower in `term`, without a known leader.

        A leader that steps down rejects its pending reads. Its entries stay in the log, whether or
        not they are committed.
        """
        assert term >= self.term, (term, self.term)
        if isinstance(self.role, Leader):
            # The log actor must receive these entries before the next leader can truncate them.
            if self.log_writer.unwritten:
                self.persist()
            self.counters.add("step_downs")
            for read in self.role.reads.drain():
                self.send(read.origin, Refused(batch=read.batch_id, code=Code.NOT_LEADER))
        if term > self.term:
            self.term = term
            self.voted_for = NO_VOTE
        self._enter_role(Follower(self.now.us, self._random_election_timeout()))
        self.request_maintenance()

    def become_pre_candidate(self) -> PreCandidate:
        """Become a pre-candidate, which changes neither the term nor the vote."""
        assert not isinstance(self.role, Leader)
        self.counters.add("pre_votes")
        deadline_us = self.now.us + self._random_election_timeout()
        return self._enter_role(PreCandidate(deadline_us, self.candidacy))

    @property
    def candidacy(self) -> Candidate | None:
        """This node's campaign for the current term, as long as it can win."""
        if isinstance(self.role, PreCandidate):
            return self.role.candidacy
        return self.role if isinstance(self.role, Candidate) else None

    def become_candidate(self, *, is_transfer: bool) -> Candidate:
        """Start a new term and vote for this node. The caller must persist both."""
        self.counters.add("elections")
        self.term += 1
        self.voted_for = self.disk_id
        request = RequestVote(
            term=self.term,
            last_index=self.log.last.index,
            last_term=self.log.last.term,
            transfer=is_transfer,
            acknowledged=self.member_acks,
        )
        resend_at_us = self.now.us + self.timing.heartbeat_us if is_transfer else NEVER_US
        deadline_us = self.now.us + self._random_election_timeout()
        return self._enter_role(Candidate(deadline_us, request, resend_at_us))

    def become_leader(self) -> Leader:
        """Become the leader of the current term."""
        assert self.candidacy is not None
        assert self.voted_for == self.disk_id
        self.counters.add("elections_won")
        leader = Leader(
            me=self.me,
            timing=self.timing,
            now_us=self.now.us,
            first_index=self.log.last.index + 1,
            cluster_time_ms=self.cluster_time_ms,
        )
        self.sync_progress(leader)
        return self._enter_role(leader)

    def _enter_role[RoleT: Role](self, role: RoleT) -> RoleT:
        self.role = role
        self.emit(RoleChangeEvent(role))
        return role

    def begin_failover(self) -> None:
        """Forget the leader, because it has exited, and let the election timer expire."""
        self.counters.add("failovers")
        self.become_follower(self.term)
        self.role.reschedule_election(self.now.us)
        self.failover = Failover(self.now.us, self.timing)

    def maybe_end_failover(self) -> None:
        """End the failover if there is a leader again, or if it has taken too long."""
        if self.failover and (self.role.leader or self.now.us >= self.failover.deadline_us):
            self.failover = None

    def grant_vote(self, candidate: Peer) -> None:
        """Vote for a candidate and restart the election timer. The caller must persist the vote."""
        assert isinstance(self.role, Follower)
        assert self.voted_for in (NO_VOTE, candidate.disk_id)
        self.voted_for = candidate.disk_id
        self.restart_election_timer()

    def restart_election_timer(self) -> None:
        """Let a node that is not the leader wait for another random election timeout."""
        self.role.reschedule_election(self.now.us + self._random_election_timeout())

    def _random_election_timeout(self) -> int:
        return self._rng.randint(self.timing.election_us_min, self.timing.election_us_max)

    # -- Changing the log ------------------------------------------------------------------------
    def append(self, entry: Entry) -> None:
        """Append an entry in memory. The next call to `persist` writes it to disk.

        A configuration takes effect here, not when it is committed (thesis §4.1).
        """
        assert entry.term <= self.term, (entry.term, self.term)
        self.log_writer.add(entry)
        size = self.log.append(entry)
        self.log_size.add(entry.index, size)
        # After a truncation, the new entry may have an earlier timestamp than the entries that it
        # replaces. The time must then move backwards too, because it continues from the last entry.
        self.cluster_time_ms = entry.cluster_time_ms
        if entry.kind in CONFIGURATION_KINDS:
            self._switch_to_config(self.config_history.add(entry))

    def truncate(self, index: int) -> None:
        """Drop the entries from `index` on, because they conflict with the leader's log.

        Raises:
            FatalError: The entry at `index` is committed.
        """
        assert isinstance(self.role, Follower)
        # A write deletes before it appends, so it would bring unwritten entries back.
        assert not self.log_writer.unwritten
        if index <= self.commit_index:
            raise_divergence(f"the leader tried to overwrite committed entry {index}")
        bytes_before = self.log.bytes
        self.log.truncate(index)
        self.log_size.truncate(index, bytes_before - self.log.bytes)
        self._switch_to_config(self.config_history.truncate(index))
        self.persisted_index = min(self.persisted_index, index - 1)
        self.log_writer.invalidate_after(index - 1)
        self.counters.add("truncations")

    def request_trim(self, index: int) -> None:
        """Ask the log actor to delete the entries through `index`, unless it was asked already."""
        assert index <= self.state_machine.durable_index, index
        if index > self.trimmed_index:
            self.trimmed_index = index
            self.send(LOG, AdvanceBase(index))

    def complete_trim(self, base: LogPosition) -> None:
        """Record that the log actor has deleted the entries through `base`."""
        # A snapshot may have advanced the base even further in the meantime.
        if base.index > self.log.base.index:
            self.log.rebase(base)
            self.log_size.trim(base.index)

    def restore_snapshot(self, snapshot: Installed) -> None:
        """Catch up with a snapshot that the state machine has installed.

        If the log contains the snapshot's last entry, the log is kept. Otherwise it is discarded.
        """
        index = snapshot.index
        is_in_range = self.log.base.index <= index <= self.log.last.index
        if not is_in_range or self.log.term_at(index) != snapshot.term:
            self._reset_log(snapshot)
        self.commit_index = max(self.commit_index, index)
        self.config_history.commit_to(self.commit_index)
        self.state_machine.skip_to(index)

    def _reset_log(self, snapshot: Installed) -> None:
        """Replace the log with an empty log that starts after the snapshot."""
        base = LogPosition(snapshot.index, snapshot.term, snapshot.checksum)
        assert base.index > self.state_machine.dispatched_index, base
        self.log = LogTail(base, term_runs=(), entries=())
        self.log_size = LogSize()
        self.config_history = ConfigurationHistory([unpack_configuration(snapshot.configuration)])
        self._switch_to_config(self.config_history.latest)
        self.cluster_time_ms = snapshot.cluster_time_ms
        self.persisted_index = base.index
        self.trimmed_index = base.index
        self.log_writer.invalidate_after(base.index)
        self.state_machine.cancel_fetch()
        self.send(LOG, snapshot)

    @property
    def snapshot_index(self) -> int:
        """The last entry that a follower can only get as part of a snapshot."""
        return self.log.base.index

    # -- Persisting ------------------------------------------------------------------------------
    def persist(
        self,
        *,
        truncate_from: int = 0,
        send_after_sync: tuple[tuple[Peer, Message], ...] = (),
        acknowledged: tuple[DiskAck, ...] = (),
    ) -> None:
        """Ask the log actor to write the term, the vote and all new entries.

        Args:
            truncate_from: The first index to delete before appending, or 0 to delete nothing.
            send_after_sync: The (recipient, message) pairs that promise durability, such as votes
                and acknowledgements. The log actor sends them once the write is on disk.
            acknowledged: The value of `member_acks`, if it has changed.
        """
        request = self.log_writer.start_write(
            now_us=self.now.us,
            last_index=self.log.last.index,
            term=self.term,
            voted_for=self.voted_for,
            commit_index=self.commit_index,
            truncate_from=truncate_from,
            send_after_sync=send_after_sync,
            acknowledged=acknowledged,
        )
        self.send(LOG, request)

    def persist_hard_state(self) -> None:
        """Write the term and the vote, unless an earlier write has included them."""
        if self.term != self.log_writer.term or self.voted_for != self.log_writer.voted_for:
            self.persist()

    def persist_watermark(self) -> None:
        """Send the commit index and `member_acks` to the log actor if they have changed.

        The log actor stores both lazily in the watermark file, without an fsync of the log. At the
        next start, the node compares its log with that file to detect lost entries.
        """
        member_acks = self.member_acks
        if self.log_writer.update_acknowledged(member_acks):
            self.persist(acknowledged=member_acks)
        elif self.commit_index > self.log_writer.commit_index:
            self.persist()

    def complete_writes(self, sequence: int) -> None:
        """Advance `persisted_index`, because the writes through `sequence` are on disk."""
        for write in self.log_writer.complete(sequence):
            if write.has_new_vote and self.role.leader is None:
                self._log_slow_vote(self.now.us - write.started_us)
            times = EntryTimes(received_us=write.started_us, persisted_us=self.now.us)
            for index in range(self.persisted_index + 1, write.last_index + 1):
                self.persisted_index = index
                self.state_machine.record_entry_times(index, times)

    def _log_slow_vote(self, duration_us: int) -> None:
        if duration_us > _SLOW_VOTE_US:
            message = (
                f"this node's disk took {duration_us // MS} ms to store the term and vote, which "
                "delays the election; check for heavy I/O load or a failing disk"
            )
            self.send(
                Local.EVENT_LOOP, LogLine(severity="warning", reason="disk_slow", message=message)
            )

    # -- Committing ------------------------------------------------------------------------------
    def commit_to(self, index: int) -> None:
        """Advance the commit index. The log must be known to match the leader's through `index`."""
        index = min(index, self.log.last.index)
        if index > self.commit_index:
            self.commit_index = index
            if self.config is not self.config_history.committed:
                self.config_history.commit_to(index)

    def observe_leader_commit(self, index: int) -> None:
        """Record the leader's commit index, which this node must reach to be caught up."""
        self.leader_commit_index = index

    def advance_min_match(self, index: int) -> None:
        """Record that every member has the log through `index`, so that it can be trimmed."""
        self.min_match_index = max(self.min_match_index, min(index, self.commit_index))

    @property
    def applicable_index(self) -> int:
        """The last entry that may be applied. The state machine must not get ahead of the log."""
        return min(self.commit_index, self.persisted_index)

    @property
    def has_caught_up(self) -> bool:
        """Whether this node has reached the leader's commit index, with an entry of this term."""
        if self.commit_index < max(self.leader_commit_index, self.log.base.index):
            return False
        return self.log.term_at(self.commit_index) == self.term

    # -- Members ---------------------------------------------------------------------------------
    @property
    def is_bootstrapped(self) -> bool:
        """Whether the entry that completes the bootstrap is committed, so clients can be served."""
        return 0 < self.config.bootstrapped_index <= self.commit_index

    def observe_peer(self, peer: Peer) -> None:
        """Record the disk id and boot id of an authenticated member, for addressing messages."""
        self.peers[peer.name] = peer
        self.request_maintenance()

    def peer(self, name: str) -> Peer:
        """Return the destination for messages to a member.

        The disk id in the configuration takes precedence over the disk id that was last observed.
        """
        last_seen = self.peers.get(name) or Peer(name, UNKNOWN, UNKNOWN)
        disk_id = self.config.get_disk_id(name)
        if disk_id in (UNKNOWN, last_seen.disk_id):
            return last_seen
        return Peer(name, disk_id, UNKNOWN)

    def peer_in_any_run(self, name: str) -> Peer:
        """Like `peer`, but the message is accepted even if the member has restarted since.

        Followers do not talk to each other, so the boot ids that they know may be outdated when an
        election starts. The response to such a message reveals the current boot id.
        """
        return Peer(name, self.peer(name).disk_id, UNKNOWN)

    def sync_progress(self, leader: Leader) -> None:
        """Make the leader track exactly the members of the latest configuration."""
        progress_by_name = {}
        for name, disk_id in self.config.members:
            if self.config.has_initial_config and disk_id == UNKNOWN:
                continue  # The member was added, but has not joined yet.
            progress = leader.progress.get(name)
            # A new disk must not inherit the acknowledgements of the disk that it replaces.
            if progress is None or not progress.can_bind(disk_id):
                progress = Progress(
                    name,
                    next_index=max(leader.first_index, self.log.last.index),
                    now_us=self.now.us,
                    required_index=self.acknowledged.get(disk_id),
                )
            progress.bind(disk_id, self.peer(name))
            progress_by_name[name] = progress
        leader.track_members(self.config, progress_by_name)

    def _switch_to_config(self, config: Configuration) -> None:
        old_config = self.config
        if config is old_config:
            return
        self.config = config
        self.request_maintenance()
        self.require_feature_level(config.feature_level)
        self.emit(ConfigChangeEvent(old_config, config))

    def require_feature_level(self, level: int) -> None:
        """Stop the node before it stores or applies data that it cannot interpret.

        Raises:
            FatalError: This software is too old for the feature level.
        """
        release = self.settings.release
        if level > release.level:
            raise FatalError(
                ExitCode.UPGRADE_REQUIRED,
                f"the cluster is at feature level {level}, but dkv {release.version} only "
                f"supports level {release.level}; install the version that the other members run. "
                "No data was changed",
            )

    # -- Rollback detection ----------------------------------------------------------------------
    @property
    def member_acks(self) -> tuple[DiskAck, ...]:
        """The index that each member's disk must contain; see `rollback_detection`."""
        return self.acknowledged.for_members(self.config)

    def detect_data_loss(self, required_index: int) -> bool:
        """Check that the log still contains an entry that this node has acknowledged.

        Other members report an acknowledged entry only if it is committed, or if it was
        acknowledged in the current term. Raft truncates neither kind, so a missing entry proves
        that the disk has lost data. This check finds what the local startup checks cannot: the loss
        of the most recent writes, or a rollback of the whole data directory.

        Args:
            required_index: The index that another member knows this node to have acknowledged.

        Returns:
            True if entries were lost. The log actor is then told to record the loss and stop the
            node, and the caller must not vote or acknowledge anything.
        """
        if required_index <= self.log.last.index:
            return False
        message = (
            "this node has lost acknowledged log entries: its last entry is "
            f"{self.log.last.index}, but it previously acknowledged entry {required_index}. The "
            "data directory may have been rolled back to an old copy or disk snapshot; replace "
            f"the member with `dkvctl member replace {self.name}`"
        )
        self.send(LOG, DeclareDataLost(index=required_index, message=message))
        return True


def raise_divergence(reason: str) -> NoReturn:
    """Stop the node, because its log and the leader's differ in a way that Raft rules out."""
    raise FatalError(
        ExitCode.DIVERGED,
        f"this node's Raft log has diverged from the leader's: {reason}. Keep the data directory "
        "for inspection, and see docs/operations/runbooks.md#dkvreplicasdiverged",
    )
