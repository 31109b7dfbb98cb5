"""Leadership transfer (thesis §3.10).

The leader stops accepting proposals, waits until the target has the whole log, and sends it
TimeoutNow, which makes the target start an election at once. The leader aborts the transfer if the
target is silent for an election timeout, reports a stalled log, or does not start its election in
time. To catch up, the target gets longer than the thesis allows, because its disk may just be slow.

The caller decides when to transfer. Raft does so by itself only after the leader's removal.

If the target takes about an election timeout to store its own vote, another member can win instead.
"""

from dkv_actors.core.health import LOG
from dkv_actors.core.messages.messages import Commit, TimeoutNow
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.member_health import get_health
from dkv_actors.core.raft.progress import Progress
from dkv_actors.core.raft.roles import Leader
from dkv_actors.core.timing import STALL_US


def start(raft: Raft, leader: Leader, target: str) -> None:
    """Start transferring leadership to the voter named `target`."""
    assert leader is raft.role
    assert target != raft.name
    assert any(voter.name == target for voter in leader.voters), target
    raft.counters.add("transfers_started")
    raft.request_maintenance()
    leader.transfer.start(target, raft.now.us + raft.timing.election_us_min + STALL_US)


def advance(raft: Raft, leader: Leader) -> None:
    """Send TimeoutNow if the target has caught up, or abort the transfer if it has timed out.

    The target has caught up when it has `raft.log.last`, the leader's last log entry.
    """
    transfer = leader.transfer
    progress = leader.progress.get(transfer.target)
    if progress is None or _has_failed(raft, progress) or raft.now.us >= transfer.deadline_us:
        raft.counters.add("transfers_aborted")
        transfer.abort()
    elif not transfer.timeout_now_sent and progress.match_index == raft.log.last.index:
        raft.send(raft.peer(transfer.target), TimeoutNow(raft.term))
        transfer.await_election(raft.now.us + raft.timing.election_us_min)


def is_in_progress(raft: Raft) -> bool:
    """Return whether this node is a leader that is transferring its leadership."""
    return isinstance(raft.role, Leader) and bool(raft.role.transfer.target)


# -- Choosing a target ---------------------------------------------------------------------------
def eligible_targets(raft: Raft, leader: Leader) -> list[str]:
    """Return the names of the other voters that are up and replicating, best target first."""
    voters = [
        voter
        for voter in leader.voters
        if voter.name != raft.name and not voter.probing and not _is_silent(raft, voter)
    ]
    voters.sort(
        key=lambda voter: (
            _has_missed_heartbeat(raft, voter),
            bool(get_health(raft, leader, voter.name).stalled),
            voter.status.disk_pressure,
            -voter.match_index,
            voter.name,
        )
    )
    return [voter.name for voter in voters]


def target_problem(raft: Raft, leader: Leader, name: str) -> str:
    """Return why a voter is unfit to take over in an optional transfer, or "" if it is fit.

    The voter must be able to persist a write. Low disk space is tolerated if the leader's disk
    space is at least as low.
    """
    health = get_health(raft, leader, name)
    if health.disk_pressure <= raft.disk_pressure:
        health = health._replace(disk_pressure=0)
    return health.write_problem


def healthy_targets(raft: Raft, leader: Leader) -> list[str]:
    """Return the `eligible_targets` that have no `target_problem`, best target first."""
    targets = eligible_targets(raft, leader)
    return [name for name in targets if not target_problem(raft, leader, name)]


def _has_failed(raft: Raft, target: Progress) -> bool:
    return _is_silent(raft, target) or target.status.stalled_component == LOG


def _is_silent(raft: Raft, progress: Progress) -> bool:
    return raft.now.us - progress.last_contact_us >= raft.timing.election_us_min


def _has_missed_heartbeat(raft: Raft, progress: Progress) -> bool:
    return raft.now.us - progress.last_contact_us > 2 * raft.timing.heartbeat_us


# -- Automatic transfers -------------------------------------------------------------------------
def hand_over_before_shutdown(raft: Raft, leader: Leader) -> None:
    """Transfer leadership to the best voter. Called repeatedly while the leader shuts down.

    There is no time for a second attempt, so a target that stops responding is replaced at once.
    """
    targets = eligible_targets(raft, leader)
    if not targets:
        return
    best_target = leader.progress[targets[0]]
    current_target = leader.progress.get(leader.transfer.target)
    should_switch = (
        current_target is not None
        and _has_missed_heartbeat(raft, current_target)
        and not _has_missed_heartbeat(raft, best_target)
    )
    if not leader.transfer.target or should_switch:
        start(raft, leader, best_target.name)


def hand_over_after_removal(raft: Raft, leader: Leader) -> None:
    """Announce that the leader's removal is committed, and let the best voter campaign at once."""
    for progress in leader.followers:
        raft.send(progress.peer, Commit(term=raft.term, commit_index=raft.commit_index))
    targets = eligible_targets(raft, leader)
    if targets:
        raft.send(raft.peer(targets[0]), TimeoutNow(raft.term))
