"""Sets the pace at which superseded versions are deleted, and asks for the next compaction."""

from dkv.counters import Counters
from dkv.kv.compaction import compact, is_compaction_due
from dkv.kv.retention import HistoryRetention, RetentionPolicy
from dkv.kv.state import State
from dkv.kv.steps import STEP_US, TURN_WORK_US
from dkv.messages.entries import pack_request
from dkv.protocol.ops import operation
from dkv_actors.state_machine.commit_scheduler import COMMAND_BYTES, CommitScheduler
from dkv_actors.state_machine.job_runner import Job, JobRunner
from dkv_actors.state_machine.snapshot_sender import TRANSFER_TIMEOUT_US


class Compactor:
    """One step changes up to `drops` places of the store."""

    def __init__(
        self,
        runner: JobRunner,
        commits: CommitScheduler,
        counters: Counters,
        policy: RetentionPolicy,
        drops: int,
    ) -> None:
        self._runner = runner
        self._commits = commits
        self._counters = counters
        self._retention = HistoryRetention(policy)
        self._drops = drops
        self._paused_us = 0  # until then, a backup or snapshot is being read

    def due_request(self, is_full: bool) -> tuple[bytes, ...]:
        """Return the request that compacts history as far as the policy asks, if it does."""
        state = self._runner.state
        gaps = state.incarnation.gaps
        if gaps.ranges and not state.is_bootstrapped:
            return ()  # the revision of a restored cluster is provisional until OPENED
        self._retention.observe(state.revision, state.cluster_time_ms)
        end = self._retention.compaction_target(
            state.revision, state.compacted_revision, is_full, gaps
        )
        if end is None:
            return ()
        return (pack_request("", 0, 0, 0, (operation("compact", revision=end),)),)

    def pause(self) -> None:
        """Delete nothing for a while. Otherwise a backup or snapshot could contain versions that
        are gone when it ends, and its sums would not match."""
        self._paused_us = self._runner.now_us + TRANSFER_TIMEOUT_US

    def start_if_due(self) -> None:
        if is_compaction_due(self._runner.state) and "compaction" not in self._runner:
            self._runner.start("compaction", self._delete)

    def _delete(self, state: State) -> Job:
        """Steps are rare while entries are being applied, because their answers wait for each."""
        runner = self._runner
        steps = compact(state, self._drops)
        applied = state.applied_index
        while True:
            while runner.now_us < self._paused_us or not self._commits.has_room:
                yield max(self._paused_us, runner.now_us + TURN_WORK_US)
            gone = next(steps, None)
            if gone is None:
                return
            self._counters.add("versions_deleted", gone)
            changes = max(gone, self._drops)  # merges count too
            self._commits.add(changes * COMMAND_BYTES // 4, runner.now_us)
            is_idle = state.applied_index == applied
            applied = state.applied_index
            yield runner.now_us + (STEP_US if is_idle else TURN_WORK_US)
