"""Requests automatic compactions, and paces the deletion of compacted versions.

Deletion runs as a job: a generator that yields, after each step, the time at which to resume it. It
pauses for about the duration of one step (`STEP_US`) on an idle node, and for the state machine's
whole time slice (`TURN_WORK_US`) on a busy node.
"""

from dkv.counters import Counters
from dkv.kv.compaction import compact, is_compaction_due
from dkv.kv.reads.backup import is_past_last_part
from dkv.kv.retention import HistoryRetention, RetentionPolicy
from dkv.kv.state import State
from dkv.kv.steps import STEP_US, TURN_WORK_US
from dkv.limits import SECOND
from dkv.messages.entries import pack_request
from dkv.protocol.ops import Snapshot, operation
from dkv_actors.state_machine.commit_scheduler import NOMINAL_OPERATION_BYTES, CommitScheduler
from dkv_actors.state_machine.job_runner import Job, JobRunner
from dkv_actors.state_machine.snapshot_sender import TRANSFER_TIMEOUT_US

# How long a client may take between two parts of a backup. One that streams the backup to an object
# store stops reading while it uploads several megabytes, which takes long on a slow link.
BACKUP_TIMEOUT_US = 60 * SECOND
# Without this limit, a client that keeps starting backups could fill the disk.
_MAX_BACKUP_DELAY_US = 3_600 * SECOND
_MAX_TRACKED_BACKUPS = 64


class Compactor:
    """Runs `dkv.kv.compaction` as a background job, which updates the store in small steps."""

    def __init__(
        self,
        runner: JobRunner,
        commits: CommitScheduler,
        counters: Counters,
        policy: RetentionPolicy,
        updates_per_step: int,
    ) -> None:
        self._runner = runner
        self._commits = commits
        self._counters = counters
        self._retention = HistoryRetention(policy)
        self._updates_per_step = updates_per_step
        self._paused_until_us = 0
        # A running backup is identified by its connection and its revision.
        self._backup_deadlines_us: dict[tuple[bytes, int], int] = {}
        self._wait_for_backups_until_us = 0

    def compaction_requests(self, is_full: bool) -> tuple[bytes, ...]:
        """Return the requests for the leader to propose: one `compact` if it is due, or none.

        Args:
            is_full: Whether the storage quota is reached.
        """
        state = self._runner.state
        # A restore from a backup starts a new incarnation of the cluster, which skips ranges of
        # revisions (gaps) so that it never reuses a lost revision.
        gaps = state.incarnation.gaps
        if gaps.ranges and not state.is_bootstrapped:
            # A restored cluster's revision is provisional until the bootstrap completes.
            return ()
        # Record when this revision was current, so that the policy can later tell its age. The time
        # comes from the cluster's replicated clock.
        self._retention.observe(state.revision, state.cluster_time_ms)
        target = self._retention.compaction_target(
            state.revision, state.compacted_revision, is_full, gaps
        )
        if target is None:
            return ()
        op = operation("compact", revision=target)
        # The request comes from no client, so it has no session or sequence numbers.
        return (pack_request(author="", session=0, first_sequence=0, lowest_sequence=0, ops=(op,)),)

    def pause(self) -> None:
        """Suspend deletions for a while, because a snapshot is being sent to another member.

        Deleting versions during the transfer would make its final checksums mismatch.
        """
        self._paused_until_us = self._runner.now_us + TRANSFER_TIMEOUT_US

    def track_backup(self, client: bytes, op: Snapshot) -> None:
        """Suspend deletions from the first part of a full backup until it ends or times out.

        Args:
            client: The id of the connection.
            op: The request that is about to be served.
        """
        if op.since is not None:
            return  # An agent never stops polling for changes, so nothing would ever be deleted.
        now_us = self._runner.now_us
        backup = (client, op.revision or self._runner.state.revision)
        deadlines = {
            other: deadline_us
            for other, deadline_us in self._backup_deadlines_us.items()
            if other != backup and deadline_us > now_us
        }
        if not is_past_last_part(self._runner.state, op):
            deadlines[backup] = now_us + BACKUP_TIMEOUT_US
        if len(deadlines) > _MAX_TRACKED_BACKUPS:
            del deadlines[next(iter(deadlines))]  # This one would have timed out first.
        self._backup_deadlines_us = deadlines

    @property
    def is_paused(self) -> bool:
        """Whether deletions are waiting for a backup or a snapshot."""
        return self._runner.now_us < self._pause_end_us()

    def _pause_end_us(self) -> int:
        backups_end_us = max(self._backup_deadlines_us.values(), default=0)
        return max(self._paused_until_us, min(backups_end_us, self._wait_for_backups_until_us))

    def start_if_due(self) -> None:
        """Start the background job if it has work to do and is not running."""
        if is_compaction_due(self._runner.state) and "compaction" not in self._runner:
            self._runner.start("compaction", self._purge)

    def _purge(self, state: State) -> Job:
        """Run the compaction, slowing down during writes because every step adds latency."""
        runner = self._runner
        steps = compact(state, self._updates_per_step)
        last_applied_index = state.applied_index
        overdue_id = 0
        while True:
            # Backups may delay the job again only once it has deleted what they last held up.
            if state.purged_id >= overdue_id:
                overdue_id = state.compacted_id
                self._wait_for_backups_until_us = runner.now_us + _MAX_BACKUP_DELAY_US
            # `has_capacity` is false while too many changes wait to be committed to disk.
            while self.is_paused or not self._commits.has_capacity:
                # A backup usually ends long before its deadline, so check again earlier.
                wake_us = min(self._pause_end_us(), runner.now_us + TRANSFER_TIMEOUT_US)
                yield max(wake_us, runner.now_us + TURN_WORK_US)
            deleted_count = next(steps, None)
            if deleted_count is None:
                return
            self._counters.add("versions_deleted", deleted_count)
            # A step that deletes nothing may still have rewritten data to defragment the store.
            changes = max(deleted_count, self._updates_per_step)
            # The state is committed to disk once enough writes have accumulated. For that purpose,
            # each change counts as a quarter of a client's write.
            self._commits.add(changes * NOMINAL_OPERATION_BYTES // 4, runner.now_us)
            if state.store.must_commit_early():
                # A commit that does not fit would wait forever for the space that it frees.
                self._commits.pause_until_commit()
            is_idle = state.applied_index == last_applied_index
            last_applied_index = state.applied_index
            yield runner.now_us + (STEP_US if is_idle else TURN_WORK_US)
