"""The leader's view of each member's health, including its own. `dkv.health` has the rules."""

from dkv.health import REPLICATION, MemberHealth
from dkv.raft.core import Raft
from dkv.raft.progress import Progress
from dkv.raft.roles import Leader


def is_alive(raft: Raft, progress: Progress) -> bool:
    """Whether the member answers heartbeats. It does so even while its disk is hung or full."""
    return raft.now.us - progress.heard_us < raft.timing.step_down_us


def health_of(raft: Raft, lead: Leader, name: str) -> MemberHealth:
    """Return the health of the member with this name."""
    if name == raft.name:
        return MemberHealth(stalled=raft.stalled, space_level=raft.disk_pressure)
    progress = lead.progress.get(name)
    if progress is None:  # it was invited and has not joined
        return MemberHealth(alive=False)
    is_stuck = 0 < progress.behind_since_us < raft.now.us - raft.timing.stall_us
    return MemberHealth(
        alive=is_alive(raft, progress),
        stalled=progress.stalled or (REPLICATION if is_stuck else ""),
        space_level=progress.space,
        installing=progress.installing,
        lag_entries=max(raft.commit_index - progress.match_index, 0),
    )


def track_replication(raft: Raft, progress: Progress) -> None:
    """Start the stall timer of a member that lacks entries. Call this at each regular heartbeat.

    Each newly acknowledged entry resets the timer. It catches what a member does not report
    itself, for example because it runs an older version.
    """
    if progress.installing or not is_alive(raft, progress):
        progress.behind_since_us = 0
    elif progress.match_index < raft.tail.last.index and not progress.behind_since_us:
        progress.behind_since_us = raft.now.us
