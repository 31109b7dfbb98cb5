"""Membership changes, one member at a time (thesis chapter 4).

The first part of this module computes the member list after a change, from the configuration alone.
The second part decides whether the leader may make the change now, and appends it to the log.

An operator first invites a member. The node then joins as a learner, which registers its disk id.
Once it has caught up, it can be promoted to a voter.

Rolling upgrades use the same mechanism. When all members support a newer set of features, the
leader enables it with a change that only raises the configuration's feature level (`dkv._release`).
"""

from contextlib import suppress
from typing import NamedTuple

from dkv._errors import Code, EvictedError, ExitCode
from dkv._ids import UNKNOWN, is_valid_name
from dkv._limits import MAX_MEMBERS
from dkv_actors.core.health import quorum_problem
from dkv_actors.core.messages.entries import EntryKind
from dkv_actors.core.raft import proposals
from dkv_actors.core.raft.configuration import (
    MAX_REMOVED_MEMBERS,
    Configuration,
    MemberRecord,
    pack_change,
)
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.member_health import get_health, is_alive
from dkv_actors.core.raft.progress import Progress
from dkv_actors.core.raft.roles import Leader


class MembershipError(Exception):
    """A membership change or leadership transfer was rejected.

    Attributes:
        code: The error code for the client.
        message: The explanation for the operator.
    """

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class MembershipChange(NamedTuple):
    """The result of a membership change.

    Attributes:
        records: All members after the change.
        removed: The most recently removed members after the change, oldest first.
    """

    records: tuple[MemberRecord, ...]
    removed: tuple[MemberRecord, ...]


# -- Computing a change --------------------------------------------------------------------------
def invite(config: Configuration, record: MemberRecord) -> MembershipChange:
    """Add a member that has not joined yet, and therefore has neither a disk id nor a vote.

    Raises:
        MembershipError: The name is invalid or taken, or the cluster is full.
    """
    if not is_valid_name(record.name):
        raise MembershipError(Code.BAD_REQUEST, f"{record.name!r} is not a valid node name")
    if config.record(record.name) is not None:
        raise MembershipError(Code.MEMBER_EXISTS, f"{record.name} is already a member")
    if len(config.records) >= MAX_MEMBERS:
        message = (
            f"cannot add {record.name}: the cluster already has the maximum of {MAX_MEMBERS} "
            "members"
        )
        raise MembershipError(Code.TOO_MANY_MEMBERS, message)
    return _put_record(config, record._replace(disk_id=UNKNOWN, is_voter=False))


def join(
    config: Configuration, joiner: MemberRecord, *, is_member_alive: bool = False
) -> MembershipChange | None:
    """Register the disk id, addresses and key of an invited node or an existing member.

    A member that rejoins with a new disk starts over as a learner.

    Args:
        config: The current configuration.
        joiner: What the joining node reports about itself.
        is_member_alive: Whether the existing member of that name still responds to heartbeats.

    Returns:
        The change, or None if the configuration is up to date.

    Raises:
        MembershipError: The node was not invited, was removed, or may not replace the member.
    """
    record = config.record(joiner.name)
    if record is None:
        message = f"{joiner.name} is not a cluster member"
        raise MembershipError(
            Code.MEMBER_NOT_ADDED, f"{message}; add it with `dkvctl member add {joiner.name}`"
        )
    if config.has_removed(joiner.disk_id):
        message = (
            f"{joiner.name} was removed from the cluster and can only rejoin with an empty data "
            "directory"
        )
        # This error code makes the node try again with a new disk id.
        raise MembershipError(Code.MEMBER_NOT_FOUND, message)

    new_record = _merge_contact_details(record, joiner)._replace(disk_id=joiner.disk_id)
    if record.disk_id in (UNKNOWN, joiner.disk_id):
        return None if new_record == record else _put_record(config, new_record)

    if record.is_voter and not record.is_replaceable:
        message = (
            f"{joiner.name} is already a member, but with a different data directory; if the "
            f"original directory is lost, run `dkvctl member replace {joiner.name}`"
        )
        raise MembershipError(Code.DISK_ID_MISMATCH, message)
    if is_member_alive:
        message = (
            f"another node named {joiner.name} is still running with a different data directory; "
            "stop it first"
        )
        raise MembershipError(Code.CHANGE_PENDING, message)
    records = _put_record(config, new_record._replace(is_voter=False)).records
    removed = (*config.removed, record)
    return MembershipChange(records, removed[-MAX_REMOVED_MEMBERS:])


def allow_replacement(config: Configuration, name: str) -> MembershipChange | None:
    """Allow a voter whose disk is presumed lost to rejoin with a new disk.

    The old disk id stays valid until then, because the old disk may still come back.

    Returns:
        The change, or None if replacement is allowed already. It always is for a learner.

    Raises:
        MembershipError: There is no such member.
    """
    record = _require_record(config, name)
    if not record.is_voter or record.is_replaceable:
        return None
    # A voter cannot be promoted, so its `promote` flag is reused to store `is_replaceable`.
    return _put_record(config, record._replace(promote=True))


def _cancel_replacement(config: Configuration, name: str) -> MembershipChange:
    return _put_record(config, _require_record(config, name)._replace(promote=False))


def promote(config: Configuration, name: str) -> MembershipChange:
    """Make a learner a voter.

    Raises:
        MembershipError: There is no learner with this name.
    """
    record = _require_record(config, name)
    if record.is_voter or not record.disk_id:
        reason = (
            "is already a voting member" if record.is_voter else "has not joined the cluster yet"
        )
        raise MembershipError(Code.MEMBER_NOT_LEARNER, f"{name} {reason}")
    return _put_record(config, record._replace(is_voter=True, promote=False))


def remove(config: Configuration, name: str) -> MembershipChange:
    """Remove a member. Its name can be invited again, but its disk id cannot be reused.

    Raises:
        MembershipError: There is no such member, or it is the last voter.
    """
    member = _require_record(config, name)
    records = tuple(record for record in config.records if record is not member)
    if not any(record.is_voter for record in records):
        message = f"cannot remove {name}: it is the last voting member"
        raise MembershipError(Code.QUORUM_AT_RISK, message)
    removed = (*config.removed, member) if member.disk_id else config.removed
    return MembershipChange(records, removed[-MAX_REMOVED_MEMBERS:])


def update(config: Configuration, details: MemberRecord) -> MembershipChange | None:
    """Change a member's addresses, key or certificate. Empty fields of `details` are ignored.

    Returns:
        The change, or None if the configuration is up to date.

    Raises:
        MembershipError: There is no such member.
    """
    record = _require_record(config, details.name)
    new_record = _merge_contact_details(record, details)
    return None if new_record == record else _put_record(config, new_record)


def _require_record(config: Configuration, name: str) -> MemberRecord:
    record = config.record(name)
    if record is None:
        names = ", ".join(config.names)
        raise MembershipError(
            Code.MEMBER_NOT_FOUND, f"{name} is not a cluster member; the members are {names}"
        )
    return record


def _put_record(config: Configuration, new_record: MemberRecord) -> MembershipChange:
    """Add a record, or replace the record with the same name."""
    others = [record for record in config.records if record.name != new_record.name]
    return MembershipChange((*others, new_record), config.removed)


def _merge_contact_details(record: MemberRecord, details: MemberRecord) -> MemberRecord:
    return record._replace(
        peer_address=details.peer_address or record.peer_address,
        client_address=details.client_address or record.client_address,
        key=details.key or record.key,
        certificate=details.certificate or record.certificate,
    )


# -- Proposing a change --------------------------------------------------------------------------
def propose_change(
    raft: Raft, leader: Leader, change: MembershipChange, feature_level: int = 0
) -> None:
    """Append a change to the log, where it takes effect immediately.

    Args:
        raft: This node.
        leader: This node's leader state.
        change: The new member list.
        feature_level: The cluster's new feature level, or 0 to keep the current level.

    Raises:
        MembershipError: No change may be made now; see `check_ready_for_change`.
    """
    check_ready_for_change(raft, leader)
    voters = {record.name for record in change.records if record.is_voter}
    assert len(voters.symmetric_difference(raft.config.voters)) <= 1, voters
    raft.counters.add("member_changes")
    feature_level = feature_level or raft.config.feature_level
    payload = pack_change(change.records, change.removed, feature_level)
    proposals.append_entry(raft, leader, EntryKind.CONFIG_CHANGE, payload)


def check_ready_for_change(raft: Raft, leader: Leader) -> None:
    """Check that the leader may start a membership change or a leadership transfer.

    Raises:
        MembershipError: The cluster is bootstrapping, the leader has not committed an entry in its
            term yet, or another change or transfer is in progress.
    """
    config = raft.config
    if not raft.is_bootstrapped:
        raise MembershipError(Code.BOOTSTRAPPING, "the cluster is still bootstrapping")
    # A new leader must first commit an entry of its own term. Its predecessor may have left an
    # uncommitted change on other nodes. That configuration and a new one could differ by two
    # members, so their majorities might not overlap. The thesis omits this rule; see Ongaro's post
    # to raft-dev of 10 July 2015.
    if raft.commit_index < leader.first_index:
        message = (
            f"leader {raft.name} was just elected and cannot change the membership yet; try "
            "again shortly"
        )
        raise MembershipError(Code.CHANGE_PENDING, message)
    if config.index > raft.commit_index:
        message = (
            f"the previous membership change (log entry {config.index}) is not committed yet; "
            "try again shortly"
        )
        raise MembershipError(Code.CHANGE_PENDING, message)
    if leader.transfer.target:
        message = (
            f"a leader transfer from {raft.name} to {leader.transfer.target} is in progress; try "
            "again shortly"
        )
        raise MembershipError(Code.NOT_LEADER, message)


def validate_change(raft: Raft, leader: Leader, change: MembershipChange) -> None:
    """Check that a majority of the new voters can persist a write; see `dkv_actors.core.health`.

    Raises:
        MembershipError: The change would make the cluster unavailable for writes.
    """
    new_voters = [record.name for record in change.records if record.is_voter]
    old_health = {name: get_health(raft, leader, name) for name in raft.config.voters}
    new_health = {name: get_health(raft, leader, name) for name in new_voters}
    if problem := quorum_problem(old_health, new_health):
        raise MembershipError(Code.QUORUM_AT_RISK, f"unsafe membership change: {problem}")


def is_learner_ready(raft: Raft, leader: Leader, progress: Progress) -> bool:
    """Return whether a learner lags by less than an election timeout (§4.2.1).

    The lag is a time, because a distant learner lacks as many entries as a round trip brings.
    """
    index = leader.commit_index_at(raft.now.us - raft.timing.election_us_min) or raft.commit_index
    return is_alive(raft, progress) and progress.match_index >= max(index, leader.first_index)


def common_feature_level(raft: Raft, leader: Leader) -> int:
    """Return the highest feature level that all members advertise, or 0 if that is unknown.

    The level is unknown while a member is down, because it may come back with an older version.
    """
    level = raft.settings.advertised_release.level
    for progress in leader.followers:
        status = progress.status
        if status.release is None or not is_alive(raft, progress):
            return 0
        if status.boot_id != raft.peer(progress.name).boot_id:
            return 0  # The member has restarted since it reported its release.
        level = min(level, status.release.level)
    return level


def propose_automatic_change(raft: Raft, leader: Leader) -> None:
    """Make at most one of the changes that need no request from an operator.

    A change that is not possible now is attempted again by a later call.
    """
    config = raft.config
    for record in config.records:
        progress = leader.progress.get(record.name)
        if (
            record.awaits_promotion
            and progress is not None
            and is_learner_ready(raft, leader, progress)
        ):
            with suppress(MembershipError):
                change = promote(config, record.name)
                validate_change(raft, leader, change)
                propose_change(raft, leader, change)
                return

    # A voter that acknowledges the entry that made it replaceable has not lost its disk after all.
    for record in config.records:
        if record.is_replaceable and leader.progress[record.name].match_index >= config.index:
            with suppress(MembershipError):
                propose_change(raft, leader, _cancel_replacement(config, record.name))
                return

    # Raise the feature level once a rolling upgrade is complete.
    if config.feature_level < raft.settings.advertised_release.level:
        level = common_feature_level(raft, leader)
        if level > config.feature_level:
            same_members = MembershipChange(config.records, config.removed)
            with suppress(MembershipError):
                propose_change(raft, leader, same_members, level)


# -- Removal of this node ------------------------------------------------------------------------
def exit_if_removed(raft: Raft) -> None:
    """Stop this node shortly after its removal is committed.

    Raises:
        EvictedError: The node was removed, and has had time to send its last messages.
    """
    config = raft.config_history.committed
    if raft.exit_at_us:
        if raft.now.us >= raft.exit_at_us:
            raise make_removal_error(raft.name, config.index)
    elif config.has_removed(raft.disk_id):
        raft.schedule_exit()


def make_removal_error(name: str, index: int) -> EvictedError:
    """Return the error that stops the node `name`, which is not a member as of entry `index`."""
    return EvictedError(
        ExitCode.REMOVED,
        f"{name} was removed from the cluster (log entry {index}); to add it back, run `dkvctl "
        f"member add {name}`",
    )
