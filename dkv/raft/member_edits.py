"""Membership changes as values: each function returns the members after a change.

`MembershipError` is raised for a change that no leader could make. `membership_rules` decides whether
now is the time for one.
"""

from typing import NamedTuple

from dkv.errors import Code
from dkv.ids import is_valid_name
from dkv.limits import MAX_MEMBERS
from dkv.raft.configuration import MAX_REMOVED_MEMBERS, Configuration, MemberRecord


class MembershipError(Exception):
    """A change that cannot be made. Has an error code and a sentence for people."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class Change(NamedTuple):
    """The members after a change, and those that were removed."""

    records: tuple[MemberRecord, ...]
    removed: tuple[MemberRecord, ...]


def _with(config: Configuration, record: MemberRecord) -> Change:
    others = tuple(s for s in config.records if s.name != record.name)
    return Change((*others, record), config.removed)


def _record(config: Configuration, name: str) -> MemberRecord:
    record = config.record(name)
    if record is None:
        known = ", ".join(config.names)
        raise MembershipError(Code.NO_SUCH_MEMBER, f"{name} is no member; the members are {known}")
    return record


def invite(config: Configuration, record: MemberRecord) -> Change:
    """Add a member that has not come yet: without a disk and a vote."""
    if not is_valid_name(record.name):
        raise MembershipError(Code.BAD_REQUEST, f"{record.name!r} cannot be a node's name")
    if config.record(record.name) is not None:
        raise MembershipError(Code.ALREADY_MEMBER, f"{record.name} is a member already")
    if len(config.records) >= MAX_MEMBERS:
        message = f"a cluster has at most {MAX_MEMBERS} members, and this one has them"
        raise MembershipError(Code.MEMBERS_FULL, message)
    return _with(config, record._replace(disk_id=0, is_voter=False))


def join(config: Configuration, joiner: MemberRecord, *, is_heard: bool = False) -> Change | None:
    """An invited node has come with its disk, or a member states a new address or key. Returns None
    if nothing changes. `is_heard`: the member's present disk is still active."""
    record = config.record(joiner.name)
    if record is None:
        message = f"{joiner.name} is no member and was not invited"
        raise MembershipError(Code.NOT_INVITED, f"{message}: `dkvctl member add {joiner.name}`")
    if config.has_removed(joiner.disk_id):
        message = f"the disk of {joiner.name} was removed from this cluster: it must begin empty"
        raise MembershipError(
            Code.NO_SUCH_MEMBER, message
        )  # at this code, the node takes a new disk
    gone: tuple[MemberRecord, ...] = ()
    if record.disk_id not in (0, joiner.disk_id):
        if record.is_voter and not record.is_replaceable:
            message = (
                f"{joiner.name} is a member with another disk than the one that has come now. If "
                f"the old one is lost: `dkvctl member replace {joiner.name}`"
            )
            raise MembershipError(Code.ANOTHER_DISK, message)
        if is_heard:
            raise MembershipError(
                Code.CHANGE_PENDING, f"another disk of {joiner.name} is still at work"
            )
        gone = (record,)
        record = record._replace(is_voter=False)
    new = _updated(record, joiner)._replace(disk_id=joiner.disk_id)
    if gone:
        return Change(_with(config, new).records, (*config.removed, *gone)[-MAX_REMOVED_MEMBERS:])
    return None if new == record else _with(config, new)


def allow_replacement(config: Configuration, name: str) -> Change | None:
    """Let another disk take the place of this member's, which may be lost. The member keeps its old
    disk until a new one has come, because the old one may yet be found. Returns None if nothing
    changes: the disk of a learner can always be replaced, because its vote does not count."""
    record = _record(config, name)
    if not record.is_voter or record.is_replaceable:
        return None
    return _with(config, record._replace(promote=True))


def withdraw_replacement(config: Configuration, name: str) -> Change:
    """Keep the member's disk, because it was heard again after all."""
    return _with(config, _record(config, name)._replace(promote=False))


def promote(config: Configuration, name: str) -> Change:
    record = _record(config, name)
    if record.is_voter or not record.disk_id:
        what = "votes already" if record.is_voter else "has not come yet"
        raise MembershipError(Code.NOT_A_LEARNER, f"{name} {what}")
    return _with(config, record._replace(is_voter=True, promote=False))


def remove(config: Configuration, name: str) -> Change:
    """Remove a member. Its disk never counts again, but its name may be invited anew."""
    gone = _record(config, name)
    records = tuple(record for record in config.records if record is not gone)
    if not any(record.is_voter for record in records):
        raise MembershipError(
            Code.QUORUM_AT_RISK, f"{name} is the last voter: nobody would be left"
        )
    removed = (*config.removed, gone) if gone.disk_id else config.removed
    return Change(records, removed[-MAX_REMOVED_MEMBERS:])


def update(config: Configuration, stated: MemberRecord) -> Change | None:
    """Change a member's address, key or certificate; empty values stay as they are. Returns None if
    nothing changes."""
    record = _record(config, stated.name)
    new = _updated(record, stated)
    return None if new == record else _with(config, new)


def _updated(record: MemberRecord, stated: MemberRecord) -> MemberRecord:
    return record._replace(
        peer_address=stated.peer_address or record.peer_address,
        client_address=stated.client_address or record.client_address,
        key=stated.key or record.key,
        certificate=stated.certificate or record.certificate,
    )
