"""The leader's view of each member's health, including its own.

`dkv_actors.core.health` has the rules.
"""

from dkv_actors.core.health import REPLICATION, MemberHealth
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.progress import Progress
from dkv_actors.core.raft.roles import Leader
from dkv_actors.core.timing import STALL_US


def is_alive(raft: Raft, progress: Progress) -> bool:
    """Return whether a member responds to heartbeats. It does so even with a hung or full disk."""
    # Use the same timeout after which a leader that hears from no quorum steps down.
    return raft.now.us - progress.last_contact_us < raft.timing.step_down_us


def replication_timeout_us(raft: Raft) -> int:
    """Return how long a working member may take to acknowledge an entry."""
    # On a slow link, the largest entry alone may take an election timeout.
    return max(STALL_US, raft.timing.election_us_max)


def get_health(raft: Raft, leader: Leader, name: str) -> MemberHealth:
    """Return the health of the member with this name."""
    if name == raft.name:
        return MemberHealth(stalled=raft.stalled_component, disk_pressure=raft.disk_pressure)
    progress = leader.progress.get(name)
    if progress is None:  # The member was added, but has not joined yet.
        return MemberHealth(alive=False)
    is_stuck = 0 < progress.behind_since_us < raft.now.us - replication_timeout_us(raft)
    return MemberHealth(
        alive=is_alive(raft, progress),
        stalled=progress.status.stalled_component or (REPLICATION if is_stuck else ""),
        disk_pressure=progress.status.disk_pressure,
        # Whether the member is receiving a snapshot.
        needs_snapshot=progress.installing,
        lag_entries=max(raft.commit_index - progress.match_index, 0),
    )


def track_replication(raft: Raft, progress: Progress) -> None:
    """Start the stall timer of a member that lacks entries. Called at each periodic heartbeat.

    Each newly acknowledged entry resets the timer. The timer catches stalls that a member does not
    report itself.
    """
    if progress.installing or not is_alive(raft, progress):
        progress.reset_stall_timer()
    elif progress.match_index < raft.log.last.index:
        progress.start_stall_timer(raft.now.us)
