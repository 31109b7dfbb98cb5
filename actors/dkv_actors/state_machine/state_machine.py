"""The state machine actor, which applies committed log entries and serves reads.

It is independent of Raft: every entry that it receives is committed and already persisted in this
node's log. Results go to the gateway. This module routes messages to the other components of the
package, and swaps the state when a snapshot has been received.

In each turn, the actor processes its messages, applies entries and serves reads. Periodic
maintenance, such as committing state.db, runs only when `deadline` is reached.

Long work runs in background jobs. A large entry can also take several turns to apply. Reads,
maintenance and jobs pause during that time, so that they never observe a partially applied entry.
"""

from functools import partial
from typing import Any

from msgspec import msgpack

from dkv._limits import INT_MAX, MAX_TXN_LIST_LENGTH, NEVER_US
from dkv._protocol.status import StateMachineStatus
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.access import Access
from dkv_actors.core.kv.compaction import is_compaction_due
from dkv_actors.core.kv.leases import NO_OWNER
from dkv_actors.core.kv.retention import UNLIMITED, StorageLimits
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import STEP_SIZES, TURN_WORK_US, StepSizes
from dkv_actors.core.kv.store import Meta, Stores
from dkv_actors.core.messages.address import GATEWAY, Instant, Local, Outbox
from dkv_actors.core.messages.messages import (
    AccessChanged,
    AppliedUpTo,
    Apply,
    AwaitApplied,
    AwaitChanges,
    Backpressure,
    CancelReads,
    CatchUpTo,
    Chunk,
    ClusterIdAssigned,
    Durable,
    Installed,
    InstallSnapshot,
    MemberWatches,
    Read,
    ReadChunk,
    StateCommitted,
    StateCreated,
    Stop,
    Stopped,
    TailQuery,
    TailResponse,
    TransferEnded,
)
from dkv_actors.state_machine.commit_scheduler import CommitScheduler
from dkv_actors.state_machine.compactor import Compactor
from dkv_actors.state_machine.entry_queue import EntryQueue
from dkv_actors.state_machine.job_runner import Job, JobRunner
from dkv_actors.state_machine.quota_alarm import Quota
from dkv_actors.state_machine.read_queue import ReadQueue
from dkv_actors.state_machine.snapshot_receiver import RECEIVE_JOB, SnapshotReceiver
from dkv_actors.state_machine.snapshot_sender import SnapshotSender
from dkv_actors.state_machine.state_check import load_state
from dkv_actors.state_machine.watches import Watches


class StateMachine:
    """The actor that owns a replica's `State`. It implements `Actor`.

    Args:
        state: The state, as opened from disk.
        stores: Manages the stores of the data directory, for receiving snapshots.
        node: This node's name.
        boot_id: This node's boot id.
        counters: Receives the actor's metrics.
        policy: The quota and the limits on history.
        sizes: The amount of work per step of a job.
        txn_ops_max: The limit for read-only transactions. The gateway enforces it for writes.
    """

    name = Local.STATE_MACHINE

    def __init__(
        self,
        state: State,
        stores: Stores,
        node: str,
        boot_id: int,
        counters: Counters,
        policy: StorageLimits = UNLIMITED,
        sizes: StepSizes = STEP_SIZES,
        txn_ops_max: int = MAX_TXN_LIST_LENGTH,
    ) -> None:
        self._policy = policy
        self.counters = counters
        self.deadline = 0
        runner = JobRunner(state)
        runner.start("load state", self._load_state)
        commits = CommitScheduler()
        self._runner = runner
        self._commits = commits
        self._entries = EntryQueue(state, commits, counters, node, boot_id)
        self._quota = Quota(policy.quota)
        self._compactor = Compactor(
            runner, commits, stores, counters, policy, sizes.compaction_drops
        )
        self._reads = ReadQueue(runner, self._compactor.track_backup, txn_ops_max)
        self._watches = Watches(runner)
        self._sender = SnapshotSender(sizes.chunk_bytes)
        # `staged_bytes` is how much of an incoming snapshot is received between two commits.
        self._receiver = SnapshotReceiver(
            runner, stores, counters, sizes.staged_bytes, self._install_snapshot
        )
        self._has_reported_cluster_id = False
        self._reported_index = 0  # The last applied entry that `AppliedUpTo` has reported.
        # What `_publish_access` last reported.
        self._published_access: Access | None = None
        self._published_is_current = False
        # A replica that is behind may have missed a change of the access rules, such as a
        # revocation. Its rules count as stale until this index, set by `CatchUpTo`, is applied.
        self._catch_up_index = INT_MAX
        self._awaited_index: int | None = None  # From an `AwaitApplied` that needs a response.

    def handle(self, batch: list[Any], now: Instant) -> Outbox:
        """Process a batch of messages, do one turn's work, and return the messages to send.

        Raises:
            FatalError: The disk has failed, the state is corrupt or has diverged, or an entry needs
                a newer release.
        """
        runner = self._runner
        entries = self._entries
        state = self._runner.state
        outbox: Outbox = []
        runner.outbox = outbox
        runner.now_us = now.us
        try:
            for msg in batch:
                kind = type(msg)
                if kind is Apply:
                    entries.add(msg, now.us)
                elif kind is Read:
                    self._reads.add(msg)
                elif kind is AwaitChanges:
                    self._watches.add(msg)
                elif kind is CancelReads and msg.poll:
                    self._watches.remove(msg.poll)
                elif kind is TailQuery:
                    outbox.append((GATEWAY, self._describe_entries(msg, now)))
                elif kind is Stop:
                    return self._stop(state, outbox)
                else:
                    self._handle_control_message(state, msg)
                    self.deadline = 0
            needs_maintenance = now.us >= self.deadline
            if needs_maintenance:
                # Each component below lowers the deadline again if it needs another turn.
                self.deadline = NEVER_US
                self._poll_commit(state, outbox)
            if entries.waiting and entries.applying is None and self._compactor.claim_turn():
                self.deadline = 0
            elif entries.waiting:
                self.deadline = min(self.deadline, entries.apply(now.us, outbox))
                if state.recorded_changes:
                    self._watches.wake()
            is_current = state.applied_index >= self._catch_up_index
            if (
                state.access is not self._published_access
                or is_current != self._published_is_current
            ):
                self._publish_access(state)
            if self._awaited_index is not None and entries.applied.last >= self._awaited_index:
                self._awaited_index = None
                outbox.append((GATEWAY, AppliedUpTo(entries.applied.last)))
            if entries.applying is not None:
                return outbox
            self._quota.measure(state, outbox)
            if self._reads.queues:
                is_readable = state.is_loaded and not state.is_revision_provisional
                applied_index = state.applied_index if is_readable else -1
                self.deadline = min(self.deadline, self._reads.serve(applied_index))
            if needs_maintenance:
                self._run_maintenance(state, now.us, outbox)
            if now.us >= runner.deadline:
                runner.run()
                self.deadline = min(self.deadline, self._commits.deadline)
            if runner.deadline < self.deadline:
                self.deadline = runner.deadline
        except state.store.errors as error:
            raise runner.state.store.to_fatal_error(error) from error
        return outbox

    def _describe_entries(self, query: TailQuery, now: Instant) -> TailResponse:
        applied = self._entries.applied
        items, after = applied.describe(query, now)
        return TailResponse(
            items=msgpack.encode(items),
            after=after,
            first_index=applied.first,
            applied_index=applied.last,
        )

    def _publish_access(self, state: State) -> None:
        """Notify the gateway and the watches of the access rules, and of whether they are stale."""
        if self._published_access is not None and state.access is not self._published_access:
            # After a crash, the rules in state.db are in force until the log has been replayed.
            # Commit soon, so that a crash is unlikely to bring the old rules back.
            self._commits.expedite()
            self.deadline = 0
        self._published_access = state.access
        self._published_is_current = state.applied_index >= self._catch_up_index
        # The gateway must get the new rules before this turn's responses, so the message goes
        # first. An older `AccessChanged` in the outbox would then override it, and is removed.
        outbox = self._runner.outbox
        others = [(recipient, msg) for recipient, msg in outbox if type(msg) is not AccessChanged]
        outbox[:] = [
            (
                GATEWAY,
                AccessChanged(access=state.access.pack(), is_current=self._published_is_current),
            ),
            *others,
        ]
        self._watches.check_access()

    def _run_maintenance(self, state: State, now_us: int, outbox: Outbox) -> None:
        """Start any compaction or commit that is due, send pending reports, and set `deadline`."""
        if state.is_loaded:
            self._compactor.start_if_due()
            # Report when the next lease or session expires, so that the leader can expire it.
            if expiry := self._entries.expiry.poll(state):
                outbox.append((Local.CONSENSUS, expiry))
        if state.is_bootstrapped and not self._has_reported_cluster_id:
            # Each bootstrap or restore creates a new incarnation of the cluster, with its own id.
            # That id is final only once the bootstrap is complete.
            self._has_reported_cluster_id = True
            outbox.append((GATEWAY, ClusterIdAssigned(state.incarnation.cluster_id)))
        if state.applied_index != self._reported_index:
            self._reported_index = state.applied_index
            applied = AppliedUpTo(state.applied_index)
            outbox += [(Local.CONSENSUS, applied), (Local.LOG, applied)]
        if now_us >= self._commits.deadline:
            self._commits.begin(state, now_us, outbox)
            # Abort a snapshot transfer if log replication has advanced the state past it.
            self._receiver.discard_if_overtaken()
        self.deadline = (
            0 if self._entries.can_apply() else min(self.deadline, self._commits.deadline)
        )

    def _poll_commit(self, state: State, outbox: Outbox, *, wait: bool = False) -> None:
        """Notify consensus if a commit of state.db has completed. `wait` blocks until it has."""
        index = self._commits.poll(state, wait=wait)
        if index is not None:
            durable = Durable(
                index=index,
                # A compaction for the leader to propose, if one is due.
                compaction=self._compactor.compaction_requests(),
            )
            outbox.append((Local.CONSENSUS, durable))

    def _stop(self, state: State, outbox: Outbox) -> Outbox:
        self._poll_commit(state, outbox, wait=True)
        # A partially applied entry must not be committed. The next start replays the log instead.
        if self._entries.applying is None:
            self._commits.begin(state, self._runner.now_us, outbox)
        self._poll_commit(state, outbox, wait=True)
        state.store.close()
        self.deadline = NEVER_US
        return [*outbox, (Local.NODE, Stopped(self.name.value))]

    def _load_state(self, state: State) -> Job:
        """Verify the store and build the key indexes at startup."""
        if not state.is_loaded:
            yield from self._runner.charge_steps(load_state(state))
            self.deadline = 0

    def _handle_control_message(self, state: State, msg: Any) -> None:
        match msg:
            case ReadChunk():
                self._sender.handle_request(msg)
                self._runner.start(("chunks", msg.member), partial(self._send_chunks, msg.member))
            case TransferEnded():
                self._runner.cancel(("chunks", msg.member))
                self._sender.end_transfer(msg.member)
                self._compactor.end_transfer(msg.member)
            case InstallSnapshot():
                # `base_index` is the last entry that the leader has compacted from its log.
                if msg.base_index > state.applied_index and not self._entries.waiting:
                    self._receiver.accept_offer(msg.base_index)
            case Chunk():
                self._receiver.receive(msg)
            case CatchUpTo():
                self._catch_up_index = msg.index
            case MemberWatches():
                self._watches.watch_for_member(msg)
            case AwaitApplied():
                self._awaited_index = msg.index
            case Backpressure():
                # Pause or resume the reads of clients that are slow to take their replies.
                self._reads.set_backpressure(msg)
            case CancelReads():
                self._reads.cancel(msg.clients)
                self._compactor.drop_clients(msg.clients)
            case StateCommitted():
                # This message only triggers maintenance, which polls the commit.
                pass
            case _:
                raise AssertionError(f"the state machine received an unexpected message: {msg!r}")

    def _send_chunks(self, member: str, state: State) -> Job:
        """Send a member one snapshot chunk per turn, once the state is loaded."""
        runner = self._runner
        while not state.is_loaded:
            # A job sleeps until the time that it yields.
            yield runner.now_us + TURN_WORK_US
        while self._compactor.track_transfer(member):
            response = self._sender.read_next_chunk(state, member)
            if response is None:
                return
            runner.outbox.append((Local.CONSENSUS, response))
            state.budget.charge(TURN_WORK_US)
            yield None

    def _install_snapshot(self, meta: Meta, old: State) -> Job:
        """Replace the state with the received snapshot, discarding any uncommitted changes."""
        runner = self._runner
        yield from runner.charge_steps(self._receiver.keys.sort())
        if meta.applied_index <= old.applied_index:
            self._receiver.discard()
            return
        self._commits.suspend()
        state = yield from self._receiver.activate(meta)
        self._commits.resume()
        self._entries.replace_state(state)
        self._watches.replace_state(state)
        self.deadline = 0
        runner.cancel(RECEIVE_JOB)
        runner.replace_state(state)
        self._publish_access(state)
        runner.start("free old keys", lambda _state: runner.charge_steps(old.keys.free()))
        runner.start("free old cache", lambda _state: runner.charge_steps(old.cache.free()))
        msg = Installed(
            index=meta.applied_index,
            term=meta.term,
            checksum=meta.checksum,
            cluster_time_ms=meta.cluster_time_ms,
            configuration=meta.configuration,
        )
        runner.outbox += [
            (Local.CONSENSUS, msg),
            (GATEWAY, msg),
            (Local.EVENT_LOOP, StateCreated()),
        ]

    @property
    def is_purge_paused(self) -> bool:
        """Whether compacted versions are being kept for a backup or a snapshot."""
        return self._compactor.is_paused

    def status(self) -> StateMachineStatus:
        """Return this actor's section of the node's status report."""
        state = self._runner.state
        sizes = state.store.sizes()
        usage = state.keys.usage
        return StateMachineStatus(
            applied_index=state.applied_index,
            revision=state.revision,
            # Unlike `state.state_hash`, this hash is valid while an entry is partially applied.
            state_hash=f"{state.recent_hashes[-1]:016x}",
            sessions=len(state.sessions),
            keys=len(state.key_index),
            leases=len(state.leases.by_id),
            leases_of_largest_owner=state.leases.count_of_largest_owner(),
            leases_without_owner=state.leases.count_owned_by(NO_OWNER),
            watches=len(self._watches),
            compact_revision=state.compacted_revision,
            revision_gaps=state.incarnation.gaps.ranges,
            compacting=is_compaction_due(state),
            live_bytes=usage.live_bytes,
            history_versions=usage.history_versions,
            history_bytes=usage.history_bytes,
            unpurged_versions=usage.unpurged_versions,
            unpurged_bytes=usage.unpurged_bytes,
            history_versions_max=self._policy.history_versions,
            history_bytes_max=self._policy.history_bytes,
            long_history_bytes=state.keys.kept.size,
            long_history_bytes_max=self._policy.long_history_bytes,
            quota_bytes=self._quota.size,
            quota_reached=self._quota.is_reached,
            verifying=not state.is_loaded,
            receiving_snapshot=self._receiver.store is not None,
            waiting_for_space=self._receiver.waits_for_space,
            waiting_reads=len(self._reads),
            state_bytes=sizes.total_bytes,
            db_size=sizes.used_bytes + sizes.free_bytes,
            db_size_in_use=sizes.used_bytes,
            counters=self.counters.as_dict(),
        )
