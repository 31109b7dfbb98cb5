"""Leadership transfer (thesis §3.10).

The leader stops accepting proposals, waits until the target has the whole log, and sends it
TimeoutNow, which makes the target start an election at once. The leader aborts a transfer that
takes longer than an election timeout.

A leader transfers its leadership when an operator requests it, when it shuts down, when it was
removed from the cluster, when it is low on disk space, and when it is stalled. A node is stalled
when one step of its work, such as a disk sync, has taken longer than the stall timeout.
"""

from dkv_actors.core.health import stall_problem
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import Commit, LogLine, TimeoutNow
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.member_health import get_health, is_alive
from dkv_actors.core.raft.progress import Progress
from dkv_actors.core.raft.quorum import majority
from dkv_actors.core.raft.roles import Leader

# A state machine can be busy without being stalled. If it applies no waiting entry for this many
# stall timeouts, the leader transfers its leadership all the same.
_SLOW_APPLY_STALL_TIMEOUTS = 10


def start(raft: Raft, leader: Leader, target: str) -> None:
    """Start transferring leadership to the voter named `target`."""
    raft.counters.add("transfers_started")
    raft.request_maintenance()
    leader.transfer.start(target, raft.now.us + raft.timing.election_us_min)


def advance(raft: Raft, leader: Leader) -> None:
    """Send TimeoutNow if the target has caught up, or abort the transfer if it has timed out.

    The target has caught up when it has `raft.log.last`, the leader's last log entry.
    """
    transfer = leader.transfer
    progress = leader.progress.get(transfer.target)
    if progress is None or raft.now.us >= transfer.deadline_us:
        raft.counters.add("transfers_aborted")
        transfer.abort()
    elif not transfer.timeout_now_sent and progress.match_index == raft.log.last.index:
        raft.send(raft.peer(transfer.target), TimeoutNow(raft.term))
        transfer.await_election()


def is_in_progress(raft: Raft) -> bool:
    """Return whether this node is a leader that is transferring its leadership."""
    return isinstance(raft.role, Leader) and bool(raft.role.transfer.target)


# -- Choosing a target ---------------------------------------------------------------------------
def eligible_targets(raft: Raft, leader: Leader) -> list[str]:
    """Return the names of the other voters that are up and replicating, best target first."""
    cutoff_us = raft.now.us - raft.timing.election_us_min
    voters = [
        voter
        for voter in leader.voters
        if voter.name != raft.name and not voter.probing and voter.last_contact_us > cutoff_us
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


def hand_over_if_disk_low(raft: Raft, leader: Leader) -> None:
    """Transfer leadership if this node is low on disk space and a majority has more space.

    A leader without disk space rejects writes for the whole cluster.
    """
    if not raft.disk_pressure or leader.transfer.target:
        leader.health_timers.reset_low_disk()
        return
    # All disks may have filled up at the same moment, and then a transfer would not help. So wait
    # until the other members have had time to report their own disk pressure.
    if leader.health_timers.track_low_disk(raft.now.us) < raft.timing.election_us_max:
        return
    voters_with_space = {
        voter.name
        for voter in leader.voters
        if voter.name != raft.name
        and voter.acked_round > 0  # It has answered a heartbeat, so its status is known.
        and is_alive(raft, voter)
        and voter.status.disk_pressure < raft.disk_pressure
    }
    targets = [name for name in healthy_targets(raft, leader) if name in voters_with_space]
    if targets and len(voters_with_space) >= majority(len(leader.voters)):
        raft.counters.add("transfers_disk_pressure")
        start(raft, leader, targets[0])


def hand_over_if_stalled(raft: Raft, leader: Leader) -> None:
    """Transfer leadership to a healthy voter if this node is stalled.

    Every write passes through the leader. Requests would pile up on a stalled leader, and the whole
    cluster would stop accepting writes even though the other members are healthy.
    """
    problem = stall_problem(raft.stalled_component)
    apply_delay_us = leader.health_timers.track_apply(
        raft.state_machine.durable_index, raft.state_machine.dispatched_index, raft.now.us
    )
    is_slow = apply_delay_us > _SLOW_APPLY_STALL_TIMEOUTS * raft.timing.stall_us
    if not problem and is_slow:
        # No thread hangs, but entries are waiting. This happens, for example, while a large
        # database is verified after a restart.
        problem = "is applying log entries too slowly"
    if not problem or leader.transfer.target or raft.now.us < leader.transfer.backoff_until_us:
        return
    targets = healthy_targets(raft, leader)
    if targets:
        # Writes wait during a transfer, so a failed transfer must not be repeated at once.
        leader.transfer.back_off(raft.now.us + raft.timing.election_us_max + raft.timing.stall_us)
        message = f"transferring leadership to {targets[0]}, because this node {problem}"
        raft.send(
            Local.EVENT_LOOP, LogLine(severity="warning", reason="disk_stalled", message=message)
        )
        start(raft, leader, targets[0])


def hand_over_after_removal(raft: Raft, leader: Leader) -> None:
    """Announce that the leader's removal is committed, and let the best voter campaign at once."""
    for progress in leader.followers:
        raft.send(progress.peer, Commit(term=raft.term, commit_index=raft.commit_index))
    targets = eligible_targets(raft, leader)
    if targets:
        raft.send(raft.peer(targets[0]), TimeoutNow(raft.term))
