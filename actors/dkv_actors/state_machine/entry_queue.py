"""Queues committed log entries, and applies as many per turn as the work budget allows.

Work is not timed: a turn may charge `TURN_WORK_US` to `State.budget`.

Applied changes are written to disk in periodic SQLite commits, which `CommitScheduler` starts.
Applying pauses while too many changes are waiting for such a commit (`has_capacity` is false).
"""

from collections import deque
from itertools import repeat

from msgspec import Struct

from dkv._limits import NEVER_US
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.apply import Applier, EntryResults
from dkv_actors.core.kv.reads.tail import AppliedEntries
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import TURN_WORK_US, Steps
from dkv_actors.core.messages.address import GATEWAY, Local, Outbox
from dkv_actors.core.messages.entries import Entry, EntryKind
from dkv_actors.core.messages.messages import Applied, Apply, EntryTimes, NextExpiry, StateHashed
from dkv_actors.state_machine.commit_scheduler import NOMINAL_OPERATION_BYTES, CommitScheduler

# The actor's maintenance (commits, compaction and expiry reports) after ordinary writes is delayed,
# so that one run covers many entries.
_MAINTENANCE_DELAY_US = 2 * TURN_WORK_US
# The earliest cluster time that a report can name, because 0 means that nothing expires.
_IMMEDIATELY_MS = 1


class QueuedEntry(Struct, frozen=True):
    """A committed entry, its timestamps from consensus, and when it reached the state machine."""

    entry: Entry
    times: EntryTimes
    queued_us: int


class ExpiryReporter:
    """Reports when the next session or lease expires, so the leader can append an EXPIRE entry.

    The times are in cluster time.
    """

    def __init__(self) -> None:
        self._session_expiry_ms = 0
        self._last_report: tuple[int, int] | None = None

    def poll(self, state: State) -> NextExpiry | None:
        """Return a report on the first call and whenever an expiry time has changed."""
        # The earliest session expiry is cached, because computing it scans all sessions. All
        # sessions have the same TTL, so a session that is opened or used later cannot expire before
        # the cached time. At worst that time is too early, and the resulting EXPIRE entry finds
        # nothing to remove.
        if not self._session_expiry_ms:
            self._session_expiry_ms = state.sessions.next_expiry()
        lease_expiry_ms = (
            _IMMEDIATELY_MS if state.leased_keys.orphaned else state.leases.next_expiry()
        )
        times_ms = (self._session_expiry_ms, lease_expiry_ms)
        if times_ms == self._last_report:
            return None
        self._last_report = times_ms
        return NextExpiry(
            cluster_time_ms=min((time_ms for time_ms in times_ms if time_ms), default=0),
            applied_index=state.applied_index,
            has_leases=bool(state.leases.by_id),
        )


class EntryQueue:
    """Applies committed entries in order.

    Attributes:
        waiting: The entries that are not completely applied yet.
        applying: The remaining steps of a partially applied entry, or None. While it is set,
            nothing else may use the state.
        applied: The recently applied entries, which clients can list with the `tail` operation.
        expiry: The source of expiry reports for the consensus actor.
    """

    def __init__(
        self, state: State, commits: CommitScheduler, counters: Counters, node: str, boot_id: int
    ) -> None:
        self.waiting: deque[QueuedEntry] = deque()
        self.applying: Steps[EntryResults] | None = None
        self.applied = AppliedEntries(state.limits.requests, state.applied_index)
        self.expiry = ExpiryReporter()
        self._state = state
        self._applier = Applier(state)
        self._commits = commits
        self._counters = counters
        self._node = node
        self._boot_id = boot_id

    def add(self, msg: Apply, now_us: int) -> None:
        """Queue newly committed entries."""
        for entry, times in zip(msg.entries, msg.times or repeat(EntryTimes()), strict=False):
            self.waiting.append(QueuedEntry(entry, times, now_us))

    def replace_state(self, state: State) -> None:
        """Switch to the state of an installed snapshot."""
        self._state = state
        self._applier.replace_state(state)
        self.expiry = ExpiryReporter()
        self.applied.reset(state.applied_index)

    def can_apply(self) -> bool:
        """Return whether an entry is waiting and the state may be modified."""
        return bool(self.waiting) and self._commits.has_capacity and self._state.is_loaded

    def apply(self, now_us: int, outbox: Outbox) -> int:
        """Apply entries until the queue is empty or the turn's budget is spent.

        Args:
            now_us: The current time.
            outbox: Receives the responses to this node's own proposals, and state hashes.

        Returns:
            The time by which the actor needs its next turn, in microseconds.
        """
        state = self._state
        limit_us = state.budget.spent_us + TURN_WORK_US
        deadline = NEVER_US
        while self.can_apply() and state.budget.spent_us < limit_us:
            entry = self.waiting[0].entry
            if entry.index <= state.applied_index:
                # An installed snapshot already includes this entry.
                self.waiting.popleft()
                continue
            if self.applying is None:
                self.applying = self._applier.apply_in_steps(entry)
            else:
                # This entry was started in an earlier turn, and has blocked reads and background
                # jobs ever since. End the turn after this entry, so that they can run.
                limit_us = 0
            try:
                next(self.applying)
            except StopIteration as stop:
                results: EntryResults = stop.value
            else:
                return 0
            self.applying = None
            self._finish_entry(self.waiting.popleft(), results, now_us, outbox)
            if self.waiting or entry.kind != EntryKind.COMMANDS or not self._commits.has_capacity:
                deadline = 0
            else:
                deadline = min(deadline, now_us + _MAINTENANCE_DELAY_US)
        return deadline

    def _finish_entry(
        self, item: QueuedEntry, results: EntryResults, now_us: int, outbox: Outbox
    ) -> None:
        # An entry can write more than its payload, for example by copying values.
        size = len(item.entry.payload) + self._applier.take_expanded_bytes()
        self._commits.add(size + (results.operation_count or 1) * NOMINAL_OPERATION_BYTES, now_us)
        counts = self._counters.counts
        counts["entries"] += 1
        counts["commands"] += results.operation_count
        self.applied.add(item.entry, results, item.times, item.queued_us, now_us)
        # If this process proposed the entry, its gateway actor has clients waiting for the results.
        if results.node == self._node and results.boot_id == self._boot_id:
            msg = Applied(
                batch=results.batch, responses=results.responses, received_us=item.queued_us
            )
            outbox.append((GATEWAY, msg))
        elif results.node:  # The entry holds requests that were proposed elsewhere.
            counts["entries_proposed_elsewhere"] += 1
        elif item.entry.kind == EntryKind.EXPIRE:
            # The leader waits for a report after each EXPIRE entry. A new reporter sends one even
            # if the expiry times have not changed.
            self.expiry = ExpiryReporter()
        # At certain entries, replicas compare their state hashes in order to detect divergence.
        if index_and_hash := self._state.hash_to_compare():
            outbox.append((Local.CONSENSUS, StateHashed(*index_and_hash)))
