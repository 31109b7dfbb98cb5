"""The response to `member_list`: the members and their health, as the leader sees them.

The dictionary keys are part of the client protocol.
"""

from typing import NotRequired, TypedDict

from dkv.cluster import bootstrap_guard
from dkv.cluster.address_book import AddressBook
from dkv.limits import MS
from dkv.raft.configuration import MemberRecord
from dkv.raft.core import Raft
from dkv.raft.member_health import get_health
from dkv.raft.roles import Leader


class MemberStatus(TypedDict):
    """One member. A field is None if it is unknown or does not apply.

    Attributes:
        name: The node name.
        role: "leader", "voter", "learner", or "invited" if the node has not joined yet.
        promote: For a learner, whether it is promoted automatically. For a voter, whether it may
            rejoin with a new data directory.
        disk: The id of the member's data directory.
        peer_address: HOST:PORT of the peer port.
        client_address: HOST:PORT of the client port.
        since: When the member was added, in Unix milliseconds.
        differs: Whether its state hash conflicts with another voter's, with no majority to decide.
        alive: Whether it responds to heartbeats.
        stalled: The part of the member that is not making progress, or "".
        installing: Whether it is receiving a snapshot.
        heard_ms: The time since its last response.
        match: Its match index.
        lag_entries: How many committed entries it lacks.
        lag_ms: For how long it has lacked committed entries.
        space_level: How full its disk is, as a `DiskPressure` value.
        version: Its dkv version.
    """

    name: str
    role: str
    promote: bool
    disk: int
    peer_address: str
    client_address: str
    since: int
    differs: bool
    alive: bool
    stalled: str
    installing: bool
    heard_ms: int | None
    match: int | None
    lag_entries: int | None
    lag_ms: int | None
    space_level: int | None
    version: str | None


class MemberListResponse(TypedDict):
    """The cluster's membership.

    Attributes:
        leader: The leader's name.
        term: The leader's term.
        index: The log index of the latest configuration.
        pending: Whether that configuration is still uncommitted.
        commit: The leader's commit index.
        level: The cluster's feature level, the version of the feature set that all members support.
        removed: The names of recently removed members.
        members: The current members.
        cannot_grow: Why no member can be added, or "". It is set if the only member's command-line
            options name no other node. If that member lost its data directory after the cluster had
            grown, it would bootstrap a second cluster.
        warnings: Warnings about members of a larger cluster that have such options.
        configuration: The encoded committed configuration. Only in the response to `join`.
    """

    leader: str
    term: int
    index: int
    pending: bool
    commit: int
    level: int
    removed: list[str]
    members: list[MemberStatus]
    cannot_grow: str
    warnings: list[str]
    configuration: NotRequired[bytes]


def list_members(
    raft: Raft, leader: Leader, address_book: AddressBook, diverged_voters: tuple[str, ...]
) -> MemberListResponse:
    """Build the response. `diverged_voters` names the voters whose state hashes conflict."""
    config = raft.config
    return MemberListResponse(
        leader=raft.name,
        term=raft.term,
        index=config.index,
        pending=config.index > raft.commit_index,
        commit=raft.commit_index,
        level=config.feature_level,
        removed=sorted({record.name for record in config.removed} - set(config.names)),
        members=[
            _describe_member(raft, leader, address_book, record, record.name in diverged_voters)
            for record in config.records
        ],
        cannot_grow=bootstrap_guard.growth_problem(raft),
        warnings=bootstrap_guard.member_warnings(raft, leader),
    )


def _describe_member(
    raft: Raft, leader: Leader, address_book: AddressBook, record: MemberRecord, has_diverged: bool
) -> MemberStatus:
    # The trusted lookup ignores addresses that are known only from other members' reports.
    address = address_book.lookup_trusted(record.name)
    health = get_health(raft, leader, record.name)
    status = MemberStatus(
        name=record.name,
        role=_role_name(raft, record),
        promote=record.promote,
        disk=record.disk_id,
        peer_address=record.peer_address or address.peer_address,
        client_address=record.client_address or address.client_address,
        since=record.added_at_ms,
        differs=has_diverged,
        alive=health.alive,
        stalled=health.stalled,
        installing=health.installing,
        heard_ms=None,
        match=None,
        lag_entries=None,
        lag_ms=None,
        space_level=None,
        version=None,
    )
    progress = leader.progress.get(record.name)
    if record.name == raft.name:
        status["match"] = raft.persisted_index
        status["space_level"] = health.space_level
        status["version"] = raft.settings.release.version
    elif progress is not None:
        status["heard_ms"] = (raft.now.us - progress.last_contact_us) // MS
        status["match"] = progress.match_index
        status["lag_entries"] = health.lag_entries
        status["lag_ms"] = (raft.now.us - progress.caught_up_us) // MS if health.lag_entries else 0
        status["space_level"] = health.space_level
        if progress.status.release is not None:
            status["version"] = progress.status.release.version
    return status


def _role_name(raft: Raft, record: MemberRecord) -> str:
    if record.name == raft.name:
        return "leader"
    if record.is_voter:
        return "voter"
    return "learner" if record.disk_id else "invited"
