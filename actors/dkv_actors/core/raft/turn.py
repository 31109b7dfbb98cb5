"""What Raft does after it has handled a batch of messages: maintenance, then sending.

Maintenance covers timeouts, heartbeats, automatic membership changes and log trimming. To keep
reads and writes cheap, most turns skip it. Maintenance runs:

- at the role's deadline and with periodic heartbeats, so no work waits longer than a heartbeat;
- after `Raft.request_maintenance`, which every uncommon message triggers;
- in every turn until the node has reached a steady state.

It has two halves, `run_timers` and `run_maintenance`. Between them, the caller can append entries
or start a transfer, and knows that a leader has just checked its quorum.
"""

from dkv_actors.core.messages.entries import WINDOW_BYTES
from dkv_actors.core.raft import (
    bootstrap,
    election,
    log_retention,
    membership,
    replication,
    snapshots,
    transfer,
)
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Candidate, Leader


def finish(raft: Raft) -> int:
    """Replicate and persist new entries, and pass committed entries to the state machine.

    Afterwards the outbox contains all messages of this turn.

    Returns:
        When the next turn must run even if no message arrives, in monotonic microseconds.
    """
    role = raft.role
    deadline = role.deadline
    if raft.exit_at_us:  # This node was removed from the cluster, and exits at that time.
        deadline = min(deadline, raft.exit_at_us)
    if isinstance(role, Leader):
        replication.replicate(raft, role)
        # Updates for followers that the quorum does not need are delayed until this deadline.
        deadline = min(deadline, role.send_schedule.release_deadline_us)
    elif isinstance(role, Candidate):
        deadline = min(deadline, role.resend_at_us)

    if raft.log_writer.unwritten:
        raft.persist()
    ready_index = raft.applicable_index  # The last entry that is both committed and persisted.
    if raft.state_machine.dispatched_index < ready_index:
        raft.state_machine.dispatch(raft.log, raft.log_size, ready_index, raft.outbox)
        raft.assert_invariants()
    if raft.log.bytes > WINDOW_BYTES:
        # Shrink the in-memory end of the log. Committed, persisted entries can be read back from
        # disk if they are needed again.
        raft.log.evict(WINDOW_BYTES, ready_index)
    return deadline


def run_timers(raft: Raft) -> None:
    """Begin maintenance: start an election, send heartbeats or step down, if that is due."""
    raft.maybe_end_failover()
    role = raft.role
    if isinstance(role, Leader):
        _run_leader_timers(raft, role)
    elif raft.now.us >= role.deadline:
        election.pre_campaign(raft)
    elif isinstance(role, Candidate) and raft.now.us >= role.resend_at_us:
        election.resend_vote_requests(raft, role)


def run_maintenance(raft: Raft) -> None:
    """Complete maintenance: advance membership changes and transfers, and trim the log.

    Raises:
        EvictedError: This node was removed from the cluster.
    """
    raft.assert_invariants()
    if isinstance(raft.role, Leader):
        _run_leader_maintenance(raft, raft.role)
    membership.exit_if_removed(raft)
    raft.persist_hard_state()
    snapshots.end_finished_transfers(raft)
    log_retention.trim(raft)
    raft.finish_maintenance(repeat=not _is_steady_state(raft))


def _is_steady_state(raft: Raft) -> bool:
    """Return whether no election, catch-up, bootstrap, reconfiguration or upgrade is pending."""
    config = raft.config
    return (
        raft.role.leader is not None
        and not transfer.is_in_progress(raft)
        and not raft.exit_at_us
        and raft.has_caught_up
        # The entry that completed the bootstrap and the latest configuration are committed.
        and 0 < config.bootstrapped_index <= config.index <= raft.commit_index
        # The cluster has enabled all features that this node offers.
        and config.feature_level >= raft.settings.advertised_release.level
    )


def _run_leader_timers(raft: Raft, leader: Leader) -> None:
    for progress in leader.followers:
        replication.refresh_peer(raft, leader, progress)
    if leader.has_lost_quorum(raft.now.us):
        raft.counters.add("step_downs_quorum_lost")
        raft.become_follower(raft.term)
    elif raft.now.us >= leader.deadline:
        replication.broadcast_heartbeat(raft, leader)


def _run_leader_maintenance(raft: Raft, leader: Leader) -> None:
    bootstrap.maybe_complete(raft, leader)
    membership.propose_automatic_change(raft, leader)
    if _is_no_longer_voter(raft):
        transfer.hand_over_after_removal(raft, leader)
        raft.become_follower(raft.term)
    elif leader.transfer.target:
        transfer.advance(raft, leader)


def _is_no_longer_voter(raft: Raft) -> bool:
    """Return whether this node votes in neither the committed nor the latest configuration.

    A removed leader stays until its removal is committed (thesis §4.2.2). Likewise, a leader whose
    own promotion is not committed yet must stay to commit it.
    """
    committed_config = raft.config_history.committed
    return (
        committed_config.has_initial_config
        and not committed_config.is_voter(raft.name, raft.disk_id)
        and not raft.config.is_voter(raft.name, raft.disk_id)
    )
