"""When a leader changes the members (thesis §4), and the changes that it makes by itself.

A change may be made if the previous one is committed, if an entry of the leader's own term is
committed (Ongaro, raft-dev, 10 July 2015), and if a majority of the new voters can persist a
write (`dkv.health`).
"""

from contextlib import suppress

from dkv.errors import Code, EvictedError, ExitCode
from dkv.health import quorum_problem
from dkv.limits import MAX_PROMOTION_LAG_ENTRIES
from dkv.messages.entries import EntryKind
from dkv.raft import leader, member_edits
from dkv.raft.configuration import pack_change
from dkv.raft.core import Raft
from dkv.raft.member_edits import Change, MembershipError
from dkv.raft.member_health import health_of, is_alive
from dkv.raft.progress import Progress
from dkv.raft.roles import Leader


def make(raft: Raft, lead: Leader, change: Change, level: int = 0) -> None:
    """Append the change, or raise `MembershipError`. `level` is the feature level; 0: it stays."""
    check_time(raft, lead)
    raft.counters.add("member_changes")
    leader.append(
        raft,
        lead,
        EntryKind.CONFIG_CHANGE,
        pack_change(*change, level or raft.config.feature_level),
    )


def check_time(raft: Raft, lead: Leader) -> None:
    """Raises `MembershipError` unless a change may be made now."""
    config = raft.config
    if not raft.is_bootstrapped:
        raise MembershipError(Code.FORMING, "the cluster is still forming")
    if raft.commit_index < lead.first:
        message = "this leader is new: nothing of its own term is committed yet"
        raise MembershipError(Code.CHANGE_PENDING, message)
    if config.index > raft.commit_index:
        message = f"the previous change, entry {config.index}, is not committed yet"
        raise MembershipError(Code.CHANGE_PENDING, message)
    if lead.transferee:
        raise MembershipError(
            Code.NOT_LEADER, f"{raft.name} transfers leadership to {lead.transferee}"
        )


def check_quorum(raft: Raft, lead: Leader, change: Change, *, force: bool) -> None:
    """Raise `MembershipError` if the change would stop writes, unless it is forced."""
    before = {name: health_of(raft, lead, name) for name in raft.config.voters}
    after = {r.name: health_of(raft, lead, r.name) for r in change.records if r.is_voter}
    problem = quorum_problem(before, after)
    if problem and not force:
        raise MembershipError(Code.QUORUM_AT_RISK, f"afterwards {problem}")


def is_close(raft: Raft, progress: Progress) -> bool:
    """Whether a learner's log is so close that voting with it costs no wait (§4.2.1)."""
    lag = raft.commit_index - progress.match_index  # voters lack the entries under way too
    return (
        progress.match_index > 0 and is_alive(raft, progress) and lag <= MAX_PROMOTION_LAG_ENTRIES
    )


def common_level(raft: Raft, lead: Leader) -> int:
    """Return the feature level that every member offers, or 0 if a member is silent: it may come
    back with an older version."""
    level = raft.settings.advertised_release.level
    for progress in lead.others:
        if progress.release is None or not is_alive(raft, progress):
            return 0
        if progress.release_boot != raft.peer(progress.name).boot_id:
            return 0  # it has come back, and has not told its release yet
        level = min(level, progress.release.level)
    return level


# -- changes without a request -------------------------------------------------------------------
def make_due_change(raft: Raft, lead: Leader) -> None:
    """Make the first of these changes that is due and possible. The next chores look again."""
    config = raft.config
    # Promote a learner that was invited to vote.
    for record in config.records:
        is_wanted = record.promote and not record.is_voter and record.name in lead.progress
        if is_wanted and is_close(raft, lead.progress[record.name]):
            with suppress(MembershipError):
                change = member_edits.promote(config, record.name)
                check_quorum(raft, lead, change, force=False)
                make(raft, lead, change)
                return
    # A disk that acknowledges the entry that made it replaceable is not lost: keep it.
    for record in config.records:
        if record.is_replaceable and lead.progress[record.name].match_index >= config.index:
            with suppress(MembershipError):
                make(raft, lead, member_edits.withdraw_replacement(config, record.name))
                return
    # Raise the feature level to what all members offer.
    is_behind = config.feature_level < raft.settings.advertised_release.level
    if is_behind and (level := common_level(raft, lead)) > config.feature_level:
        with suppress(MembershipError):
            make(raft, lead, Change(config.records, config.removed), level)


# -- a node that was removed ---------------------------------------------------------------------
def end_if_removed(raft: Raft) -> None:
    """End this node if a committed configuration has removed its disk, which never counts again."""
    settled = raft.config_history.committed
    if raft.leaving_us:
        if raft.now.us >= raft.leaving_us:
            raise removal(raft.name, settled.index)
    elif settled.removed and settled.has_removed(raft.disk_id):
        raft.leaving_us = raft.now.us + 2 * raft.timing.heartbeat_us  # to send its last letters


def removal(name: str, index: int) -> EvictedError:
    return EvictedError(
        ExitCode.REMOVED,
        f"{name} was removed from its cluster (entry {index}). To bring it back, type `dkvctl "
        f"member add {name}`",
    )
