"""Holds committed entries until they are applied, and applies as many as a turn allows."""

from collections import deque

from dkv.counters import Counters
from dkv.kv.apply import NO_RESULTS, Applier, EntryResults
from dkv.kv.reads.tail import AppliedEntries
from dkv.kv.state import State
from dkv.kv.steps import TURN_WORK_US, Steps
from dkv.limits import NEVER_US
from dkv.messages.address import GATEWAY, Local, Outbox
from dkv.messages.entries import Entry, EntryKind
from dkv.messages.messages import Applied, EntryTimes, StateHashed
from dkv_actors.state_machine.commit_scheduler import COMMAND_BYTES, CommitScheduler
from dkv_actors.state_machine.next_tick import ExpiryReports

_COMMANDS = int(EntryKind.COMMANDS)


class EntryQueue:
    """Append to `waiting`. While `applying` is not None, the first entry is half applied, and
    nobody else may use the state. `node` and `boot` are this node's."""

    def __init__(
        self, state: State, commits: CommitScheduler, counters: Counters, node: str, boot: int
    ) -> None:
        self.waiting: deque[tuple[int, Entry, EntryTimes]] = deque()  # with their arrival in us
        self.applying: Steps[EntryResults] | None = None
        self.applied = AppliedEntries(state.limits, state.applied_index)
        self.expiry = ExpiryReports()
        self._state = state
        self._applier = Applier(state)
        self._commits = commits
        self._counters = counters
        self._node = node
        self._boot = boot

    def replace_state(self, state: State) -> None:
        """Go on with the state of a snapshot."""
        self._state = state
        self._applier = Applier(state)
        self.expiry = ExpiryReports()
        self.applied.begin(state.applied_index)

    def apply(self, now_us: int, out: Outbox) -> int:
        """Apply entries. If this node proposed one, its results go to the gateway. Returns when the
        state machine must do its chores at the latest, in us."""
        state = self._state
        applier = self._applier
        waiting = self.waiting
        commits = self._commits
        counts = self._counters.counts
        end_us = state.budget.spent_us + TURN_WORK_US
        deadline = NEVER_US
        while (
            waiting and state.budget.spent_us < end_us and commits.has_capacity and state.is_loaded
        ):
            taken_us, entry, times = waiting[0]
            if entry.index <= state.applied_index:
                waiting.popleft()  # a snapshot contained it
                continue
            if self.applying is None:
                self.applying = applier.apply_in_steps(entry)
            else:
                end_us = 0  # reads and jobs have waited, so no further entry begins
            try:
                next(self.applying)
            except StopIteration as end:
                outcome: EntryResults = end.value
            else:
                return 0
            self.applying = None
            waiting.popleft()
            size = len(entry.payload) + applier.take_expanded_bytes()
            commits.add(size + (outcome.commands or 1) * COMMAND_BYTES, now_us)
            counts["entries"] += 1
            counts["commands"] += outcome.commands
            self.applied.add(entry, outcome, times, taken_us, now_us)
            if outcome.node == self._node and outcome.boot_id == self._boot:
                out.append(
                    (
                        GATEWAY,
                        Applied(
                            batch=outcome.batch, responses=outcome.responses, received_us=taken_us
                        ),
                    )
                )
            elif outcome is not NO_RESULTS:
                counts["entries_of_other_origins"] += 1
            elif entry.kind == EntryKind.EXPIRE:
                self.expiry = ExpiryReports()  # the leader waits for a report after each TICK
            if state_hash := state.hash_to_compare():
                out.append((Local.CONSENSUS, StateHashed(*state_hash)))
            is_urgent = waiting or entry.kind != _COMMANDS or not commits.has_capacity
            deadline = min(deadline, 0 if is_urgent else now_us + 2 * TURN_WORK_US)
        return deadline
