"""The state machine actor: applies committed entries to the state, and answers reads from it.

It knows nothing of Raft: every entry that it gets is committed, and saved in this node's log. This
file passes letters to the parts beside it, and replaces the state when a snapshot is complete.

A turn handles its letters, applies entries and answers reads. Everything else is a chore, which
runs at `deadline`; long work is a job (`runner.py`). An entry may take several turns. Then nothing
else uses the state until it has ended, so nobody sees half a revision or half an entry.
"""

from functools import partial
from itertools import repeat
from typing import Any

from dkv.counters import Counters
from dkv.kv.access import Access
from dkv.kv.compaction import is_compaction_due
from dkv.kv.retention import RetentionPolicy
from dkv.kv.state import State
from dkv.kv.steps import STEP_SIZES, TURN_WORK_US, StepSizes
from dkv.kv.store import Meta, Stores
from dkv.limits import INT_MAX, NEVER_US
from dkv.messages.address import GATEWAY, Instant, Local, Outbox
from dkv.messages.messages import (
    AccessChanged,
    Apply,
    AwaitChanges,
    CancelReads,
    CatchUpTo,
    Chunk,
    Durable,
    Identified,
    Installed,
    InstallSnapshot,
    Read,
    ReadChunk,
    StateCommitted,
    Stop,
    Stopped,
)
from dkv_actors.state_machine.commit_scheduler import CommitScheduler
from dkv_actors.state_machine.compactor import Compactor
from dkv_actors.state_machine.entry_queue import EntryQueue
from dkv_actors.state_machine.job_runner import Job, JobRunner
from dkv_actors.state_machine.quota import Quota
from dkv_actors.state_machine.read_queue import ReadQueue
from dkv_actors.state_machine.snapshot_receiver import RECEIVING, SnapshotReceiver
from dkv_actors.state_machine.snapshot_sender import SnapshotSender
from dkv_actors.state_machine.state_check import check_store
from dkv_actors.state_machine.watches import Watches
from dkv_actors.unsent import UnsentResponses


class StateMachine:
    name = Local.MACHINE

    def __init__(
        self,
        state: State,
        stores: Stores,
        node: str,
        boot: int,
        counters: Counters,
        policy: RetentionPolicy | None = None,
        sizes: StepSizes = STEP_SIZES,
    ) -> None:
        policy = policy or RetentionPolicy(0, 0)
        self.counters = counters
        self.deadline = 0  # of the chores
        self.unsent = UnsentResponses()  # the client port keeps it up to date
        self._runner = runner = JobRunner(state)
        runner.start("check", self._check)
        self._commits = commits = CommitScheduler()
        self._entries = EntryQueue(state, commits, counters, node, boot)
        self.applied_entries = self._entries.applied
        self._quota = Quota(policy.quota)
        self._compactor = Compactor(runner, commits, counters, policy, sizes.compaction_drops)
        self._reads = ReadQueue(runner, self.unsent, self._compactor.pause)
        self._watches = Watches(runner)
        self._sender = SnapshotSender(sizes.chunk_bytes)
        self._receiver = SnapshotReceiver(runner, stores, counters, sizes.staged_bytes)
        self._has_reported_id = False
        self._access: Access | None = None  # as watches and the gateway know it
        self._catch_up_index = INT_MAX
        self._is_current = False  # as the gateway knows it

    def handle(self, batch: list[Any], now: Instant) -> Outbox:
        runner = self._runner
        entries = self._entries
        state = self._runner.state
        out: Outbox = []
        runner.out = out
        runner.now_us = now.us
        try:
            for msg in batch:
                kind = type(msg)
                if kind is Apply:
                    times = msg.times or repeat((0, 0))
                    entries.waiting += zip(repeat(now.us), msg.entries, times, strict=False)
                elif kind is Read:
                    self._reads.add(msg)
                elif kind is AwaitChanges:
                    self._watches.add(msg)
                elif kind is CancelReads and msg.poll:
                    self._watches.forget(msg.poll)
                elif kind is Stop:
                    return self._stop(state, out)
                else:
                    self._handle_letter(state, msg)
                    self.deadline = 0
            is_due = now.us >= self.deadline
            if is_due:
                self.deadline = NEVER_US  # each part lowers it, if it needs another turn
                self._settle(state, out)
            if entries.waiting:
                self.deadline = min(self.deadline, entries.apply(now.us, out))
                if state.recorded_changes:
                    self._watches.wake()
            is_current = state.applied_index >= self._catch_up_index
            if state.access is not self._access or is_current != self._is_current:
                self._spread_access(state)
            if entries.applying is not None:
                return out
            if self._reads.queues:
                applied = state.applied_index if state.is_loaded else -1
                self.deadline = min(self.deadline, self._reads.serve(applied))
            if is_due:
                self._do_chores(state, now.us, out)
            if now.us >= runner.deadline:
                runner.run()
                self.deadline = min(self.deadline, self._commits.deadline)
            if runner.deadline < self.deadline:
                self.deadline = runner.deadline
        except state.store.errors as error:
            raise runner.state.store.to_fatal_error(error) from error
        return out

    def _spread_access(self, state: State) -> None:
        if self._access is not None and state.access is not self._access:
            self._commits.expedite()  # after a crash, `state.db` decides until the log is replayed
            self.deadline = 0
        self._access = state.access
        self._is_current = state.applied_index >= self._catch_up_index
        # The message goes first, so an earlier one of this turn would arrive later and undo it.
        out = self._runner.out
        others = [item for item in out if type(item[1]) is not AccessChanged]
        out[:] = [(GATEWAY, AccessChanged(state.access, self._is_current)), *others]
        self._watches.check_access()

    def _do_chores(self, state: State, now_us: int, out: Outbox) -> None:
        """Do what only time or a rare letter brings, and lower `deadline` to the next such time."""
        if state.is_loaded:
            self._compactor.start_if_due()
            if expiry := self._entries.expiry.news(state):
                out.append((Local.CONSENSUS, expiry))
        if state.is_bootstrapped and not self._has_reported_id:
            self._has_reported_id = True
            out.append((GATEWAY, Identified(state.incarnation.cluster)))
        if now_us >= self._commits.deadline:
            self._commits.begin(state)
            self._receiver.discard_if_overtaken()
        may_apply = self._entries.waiting and self._commits.has_capacity and state.is_loaded
        self.deadline = min(self.deadline, 0 if may_apply else self._commits.deadline)

    def _settle(self, state: State, out: Outbox, *, wait: bool = False) -> None:
        """Report the commit that goes on, if it has ended. With `wait`, wait for that."""
        index = self._commits.poll(state, wait=wait)
        if index is not None:
            self._quota.measure(state, out)
            is_full = self._quota.is_reached
            durable = Durable(index, is_full, self._compactor.compaction_requests(is_full))
            out.append((Local.CONSENSUS, durable))

    def _stop(self, state: State, out: Outbox) -> Outbox:
        self._settle(state, out, wait=True)
        if self._entries.applying is None:  # else the next start applies these entries again
            self._commits.begin(state)
        self._settle(state, out, wait=True)
        state.store.close()
        self.deadline = NEVER_US
        return [*out, (Local.NODE, Stopped(self.name.value))]

    def _check(self, state: State) -> Job:
        if not state.is_loaded:
            yield from self._runner.charge_steps(check_store(state.store, state.keys))
            state.mark_loaded()
            self.deadline = 0
            self._quota.measure(state, self._runner.out)
            if self._quota.is_reached:
                self._runner.out.append((Local.CONSENSUS, Durable(0, is_full=True)))

    def _handle_letter(self, state: State, msg: Any) -> None:
        match msg:
            case ReadChunk():
                self._runner.start(("chunk", msg.member), partial(self._send_chunk, msg))
            case InstallSnapshot():
                if msg.base_index > state.applied_index and not self._entries.waiting:
                    self._receiver.accept_offer(msg.base_index)
            case Chunk():
                if meta := self._receiver.receive(msg):
                    self._runner.start(RECEIVING, partial(self._install, meta))
            case CatchUpTo():
                self._catch_up_index = msg.index
            case CancelReads():
                self._reads.forget(msg.clients)
            case StateCommitted():
                pass  # the chores begin with `_settle`
            case _:
                raise AssertionError(f"the state machine does not know {msg!r}")

    def _send_chunk(self, asked: ReadChunk, state: State) -> Job:
        """Send the next chunk of this state to a member, once the startup check has ended."""
        runner = self._runner
        while not state.is_loaded:
            yield runner.now_us + TURN_WORK_US
        self._compactor.pause()
        state.budget.charge(TURN_WORK_US)
        if chunk := self._sender.read_chunk(state, asked, runner.now_us):
            runner.out.append((Local.CONSENSUS, chunk))

    def _install(self, meta: Meta, old: State) -> Job:
        """Replace the state by the snapshot. Uncommitted changes of the old state are dropped."""
        runner = self._runner
        yield from runner.charge_steps(self._receiver.keys.sort())
        if meta.applied_index <= old.applied_index:
            self._receiver.discard()
            return
        self._commits.suspend()
        state = yield from self._receiver.install(meta)
        self._commits.resume()
        self._entries.replace_state(state)
        self._watches.replace_state(state)
        self.deadline = 0
        runner.cancel(RECEIVING)
        runner.replace_state(state)
        self._spread_access(state)
        runner.start("freeing", lambda _state: runner.charge_steps(old.keys.free()))
        installed = Installed(
            meta.applied_index, meta.term, meta.checksum, meta.cluster_time_ms, meta.configuration
        )
        runner.out += [(Local.CONSENSUS, installed), (GATEWAY, installed)]

    def status(self) -> dict[str, Any]:
        state = self._runner.state
        return {
            "applied": state.applied_index,
            "revision": state.revision,
            "state_hash": f"{state.recent_hashes[-1]:016x}",  # of `applied`, also within an entry
            "sessions": len(state.sessions),
            "keys": len(state.key_index),
            "leases": len(state.leases.by_id),
            "watches": len(self._watches),
            "compacted": state.compacted_revision,
            "revision_gaps": state.incarnation.gaps.ranges,
            "sweeping": is_compaction_due(state),
            "quota": self._quota.size,
            "quota_reached": self._quota.is_reached,
            "checking": not state.is_loaded,
            "receiving": self._receiver.store is not None,
            "waiting_for_space": self._receiver.waits_for_space,
            "waiting_reads": len(self._reads),
            **state.store.sizes(),
            "counters": self.counters.as_dict(),
        }
