"""Schedules commits of state.db, and applies backpressure when the disk cannot keep up.

A commit here is an SQLite transaction on state.db, and not a Raft commit. Commits can be
infrequent, because the Raft log replays whatever a crash loses.

A background thread writes one commit while the state machine collects changes for the next. To
bound memory, the state machine pauses once it has collected `STATE_COMMIT_BYTES`. This limit counts
the changes rather than just the log entries, because a small entry can write megabytes, for example
by copying values.

A commit that does not fit on the disk waits. The leader admits entries by its own free space, and a
follower may have less. If the commit failed instead, it would fail again after every restart.
"""

from dkv._limits import MS, NEVER_US, SECOND
from dkv_actors.core.backoff_timer import BackoffTimer
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.store import STATE_COMMIT_BYTES
from dkv_actors.core.messages.address import Local, Outbox
from dkv_actors.core.messages.messages import LogLine

# A commit is due after this many operations or this much time, whichever comes first.
STATE_COMMIT_OPERATIONS = 1_000
STATE_COMMIT_US = 1 * SECOND
_SPACE_CHECK_INTERVAL_US = 100 * MS
# Only bytes are counted. Each operation adds this nominal size to the count, so that
# STATE_COMMIT_OPERATIONS operations reach the byte limit however small they are.
NOMINAL_OPERATION_BYTES = STATE_COMMIT_BYTES // STATE_COMMIT_OPERATIONS


class CommitScheduler:
    """Tracks uncommitted changes and the commit in flight.

    Attributes:
        in_flight_index: The last log index in the commit being written, or None.
        has_capacity: Whether the state may be modified now.
    """

    def __init__(self) -> None:
        self.in_flight_index: int | None = None
        self.has_capacity = True
        self._pending_bytes = 0
        self._due_us = NEVER_US
        # This is set while a commit waits for disk space.
        self._space_log_backoff: BackoffTimer | None = None
        self._has_warned = False

    @property
    def deadline(self) -> int:
        """The time at which to call `begin`, in microseconds."""
        return self._due_us if self.in_flight_index is None else NEVER_US

    def add(self, size: int, now_us: int) -> None:
        """Account for a change of about `size` bytes."""
        self._pending_bytes += size
        if self._pending_bytes >= STATE_COMMIT_BYTES:
            self.pause_until_commit()
        elif self._due_us == NEVER_US:
            self._due_us = now_us + STATE_COMMIT_US

    def pause_until_commit(self) -> None:
        """Commit as soon as possible, and allow no changes until that commit has begun."""
        self.has_capacity = False
        self._due_us = 0

    def expedite(self) -> None:
        """Commit any pending changes as soon as possible."""
        if self._due_us != NEVER_US:
            self._due_us = 0

    def begin(self, state: State, now_us: int, outbox: Outbox) -> None:
        """Start a commit if changes are pending and fit. No entry may be partially applied."""
        if self._due_us == NEVER_US:
            return
        if not state.store.has_space_to_commit():
            self._due_us = now_us + _SPACE_CHECK_INTERVAL_US
            self._log_wait_for_space(now_us, outbox)
            return
        self._end_wait_for_space(outbox)
        state.commit()
        self.in_flight_index = state.applied_index
        self.has_capacity = True
        self._pending_bytes = 0
        self._due_us = NEVER_US

    def _log_wait_for_space(self, now_us: int, outbox: Outbox) -> None:
        # A large commit may not fit although the free space is above the threshold for a low disk.
        self._space_log_backoff = self._space_log_backoff or BackoffTimer(now_us)
        if self._space_log_backoff.is_due(now_us):
            self._has_warned = True
            message = (
                "cannot write state.db, because the disk has no room for the changes, so this node "
                "may stop applying writes; free up space or enlarge the volume"
            )
            line = LogLine(severity="warning", reason="disk_low", message=message)
            outbox.append((Local.EVENT_LOOP, line))

    def _end_wait_for_space(self, outbox: Outbox) -> None:
        self._space_log_backoff = None
        if self._has_warned:
            self._has_warned = False
            message = "there is enough disk space to write state.db again"
            line = LogLine(severity="info", reason="disk_ok", message=message)
            outbox.append((Local.EVENT_LOOP, line))

    def poll(self, state: State, *, wait: bool) -> int | None:
        """Return the last log index of a newly completed commit, or None. `wait` makes it block."""
        if not state.store.poll_commit(wait=wait):
            return None
        durable_index = self.in_flight_index
        self.in_flight_index = None
        return durable_index

    def suspend(self) -> None:
        """Block changes and commits until `resume`, while a snapshot replaces the state.

        Pending changes are abandoned. If the node stops first, the log replays them at restart.
        """
        self.has_capacity = False
        self._pending_bytes = 0
        self._due_us = NEVER_US

    def resume(self) -> None:
        """Allow changes again, after the snapshot has been committed."""
        self.has_capacity = True
        self.in_flight_index = None
