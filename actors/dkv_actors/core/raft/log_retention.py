"""Log compaction policy: when old entries are deleted, and when a follower's log is full.

Both depend on the state machine's progress. A committed entry is first dispatched (sent to the
state machine), and becomes durable when the state machine has written its effects to disk.
"""

from dkv_actors.core.messages.entries import WINDOW_BYTES
from dkv_actors.core.messages.messages import MAX_APPEND_BYTES
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.member_health import is_alive
from dkv_actors.core.raft.roles import Leader
from dkv_actors.core.raft.settings import MAX_BACKLOG_BYTES


def trim(raft: Raft) -> None:
    """Ask the log actor to delete the entries that are no longer needed.

    An entry is never deleted before the local state machine has made it durable. Normally all
    members must have the entry too, and the most recent entries are kept anyway. If the log
    exceeds its retention limits, entries that a lagging member still needs are deleted as well,
    and that member receives a snapshot. Limits in bytes take precedence over entry counts.

    What is kept for other members is only a cache, so it may take at most as much space as it
    leaves free. The entries for a member that is down go first.
    """
    retention = raft.settings.retention
    durable_index = raft.state_machine.durable_index
    if retention is None or durable_index <= raft.trimmed_index:
        return

    index_by_count = max(
        raft.min_match_index - retention.catch_up_entries, raft.log.last.index - retention.entries
    )
    index_by_count = min(index_by_count, durable_index - retention.catch_up_entries)
    if index_by_count - raft.trimmed_index < retention.step:
        index_by_count = 0  # Wait until enough entries can be deleted in one transaction.

    # The recent entries that all members already have are also limited by size. Keep as many bytes
    # as may be in flight to one follower or, if disk space is low, as fit into one AppendEntries.
    max_recent_bytes = MAX_APPEND_BYTES if raft.disk_pressure else WINDOW_BYTES
    # Leave room for the largest write, which may be rejected before there is disk pressure.
    spare_bytes = 0 if raft.disk_pressure else raft.disk.available_bytes - WINDOW_BYTES
    working_index = min(_min_working_match_index(raft), durable_index)
    trim_index = max(
        index_by_count,
        raft.log_size.trim_index_for(max_recent_bytes, min(raft.min_match_index, durable_index)),
        raft.log_size.trim_index_for(max(spare_bytes, MAX_APPEND_BYTES), working_index),
        raft.log_size.trim_index_for(
            min(max(spare_bytes, WINDOW_BYTES), retention.bytes), durable_index
        ),
    )
    # The log must not begin in the middle of the entries that bootstrapped the cluster.
    if 0 < raft.config.bootstrapped_index <= trim_index:
        raft.request_trim(trim_index)


def _min_working_match_index(raft: Raft) -> int:
    """Return the index that all members have which this node is now replicating to."""
    followers = raft.role.followers if isinstance(raft.role, Leader) else []
    indexes = [
        progress.match_index
        for progress in followers
        if is_alive(raft, progress) and progress.status.accepts_entries
    ]
    return min(indexes, default=raft.commit_index)


def is_full(raft: Raft) -> bool:
    """Return whether the entries that wait for the state machine exceed the log's size limit.

    These entries cannot be deleted, so a follower accepts no more until some have been applied.
    """
    retention = raft.settings.retention
    if retention is None or raft.state_machine.dispatched_index >= raft.commit_index:
        return False
    backlog_bytes = raft.log_size.bytes_between(raft.state_machine.durable_index, raft.commit_index)
    return backlog_bytes > max(retention.bytes, 2 * MAX_BACKLOG_BYTES)
