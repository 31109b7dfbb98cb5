"""What Raft does in a turn, after all letters have been received: the chores, then `end`.

Chores are what only time or a rare event brings. They are due at the role's deadline, with the
regular heartbeats, after any letter that is not ordinary, and in every turn while Raft is not
steady. So none waits longer than a heartbeat.
"""

from dkv.messages.address import Local
from dkv.messages.entries import WINDOW_BYTES, EntryKind, pack_batch
from dkv.messages.messages import LogLine
from dkv.raft import (
    bootstrap,
    election,
    leader,
    lease_timer,
    log_retention,
    membership_rules,
    replication,
    transfer,
)
from dkv.raft.core import Raft
from dkv.raft.roles import Candidate, Follower, Leader


def begin(raft: Raft) -> None:
    """Before the first turn: follow no leader, and wait for an election timeout."""
    raft.role = Follower(raft.now.us, raft.draw_timeout())


def end(raft: Raft) -> int:
    """Send and write what is new, and pass on what is committed. `raft.out` then has all that must
    be sent. Returns when the next turn must begin even if nothing arrives (monotonic us)."""
    role = raft.role
    deadline = min(role.deadline, raft.leaving_us or role.deadline)
    if type(role) is Leader:
        replication.replicate(raft, role)
        deadline = min(deadline, role.release_us)
    elif type(role) is Candidate:
        deadline = min(deadline, role.again_us)
    if raft.writes.unwritten:
        raft.write()
    ready = min(raft.commit_index, raft.persisted_index)
    if raft.state_machine.dispatched_index < ready:
        raft.state_machine.hand_over(raft.tail, raft.log_size, ready, raft.outbox)
    if raft.tail.bytes > WINDOW_BYTES:
        raft.tail.shed(WINDOW_BYTES, ready)  # the log has them
    return deadline


def do_chores(raft: Raft) -> None:
    """Do the chores, and find out whether Raft is steady: a leader is known and stays; an entry of
    its term and the configuration are committed; the cluster is open, at the level on offer."""
    role = raft.role
    if isinstance(role, Leader):
        _lead(raft, role)
    elif raft.now.us >= role.deadline:
        election.pre_campaign(raft)
    elif isinstance(role, Candidate) and raft.now.us >= role.again_us:
        election.ask_again(raft, role)
    membership_rules.end_if_removed(raft)
    if (
        raft.term,
        raft.voted_for,
    ) != raft.writes.hard_state:  # no other Write of this turn saved them
        raft.write()
    log_retention.trim(raft)
    config = raft.config
    raft.is_steady = (
        raft.role.leader is not None
        and not (transfer.is_under_way(raft) or raft.leaving_us)
        and raft.has_caught_up
        and 0 < config.opened_index <= config.index <= raft.commit_index
        and config.feature_level >= raft.settings.advertised_release.level
    )


def _lead(raft: Raft, lead: Leader) -> None:
    """The chores of a leader."""
    for progress in lead.others:
        progress.peer = raft.peer(progress.name)
    if _must_step_down(raft, lead):
        election.become_follower(raft, raft.term)
        return
    if raft.now.us >= lead.deadline:
        replication.beat(raft, lead)
        transfer.give_way(raft, lead)
        transfer.hand_over_if_stalled(raft, lead)
    bootstrap.open_when_all_have_formed(raft, lead)
    membership_rules.make_due_change(raft, lead)
    if raft.commit_index >= lead.first:
        if leader.refusal(raft, lead, grows=False) is None:
            lease_timer.expire(raft, lead)
            _propose_compaction(raft, lead)
        else:
            lease_timer.postpone(raft, lead)
    # A leader leaves once its removal is committed (thesis §4.2.2). One whose promotion is not
    # committed yet must stay to commit it.
    settled = raft.config_history.committed
    me = (raft.name, raft.disk_id)
    if settled.is_formed and not settled.is_voter(*me) and not raft.config.is_voter(*me):
        transfer.abdicate(raft, lead)
        election.become_follower(raft, raft.term)
    elif lead.transferee:
        transfer.go_on(raft, lead)


def _must_step_down(raft: Raft, lead: Leader) -> bool:
    if leader.has_lost_its_majority(raft, lead):
        raft.counters.add("step_downs_majority_silent")
        return True
    if leader.has_stalled(raft):
        raft.counters.add("step_downs_disk_stalled")
        message = "this node no longer leads, because its disk has taken seconds for a write"
        message += ": look for other work on that disk, or for its failure"
        raft.send(Local.EVENT_LOOP, LogLine("warning", "disk_stalled", message))
        return True
    return False


def _propose_compaction(raft: Raft, lead: Leader) -> None:
    """Append, once, what the state machine's retention policy asks for."""
    if raft.state_machine.proposed_compaction != lead.compaction:
        lead.compaction = raft.state_machine.proposed_compaction
        if lead.compaction:  # without an origin: no client waits
            leader.append(raft, lead, EntryKind.COMMANDS, pack_batch("", 0, 0, lead.compaction))
