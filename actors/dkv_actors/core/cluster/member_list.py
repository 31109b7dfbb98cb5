"""The response to `member_list`: the members and their health, as the leader sees them."""

from msgspec.structs import replace

from dkv._limits import MS
from dkv._protocol.status import MemberList, MemberReport
from dkv_actors.core.cluster import bootstrap_guard
from dkv_actors.core.cluster.address_book import AddressBook
from dkv_actors.core.raft.configuration import MemberRecord
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.member_health import get_health
from dkv_actors.core.raft.roles import Leader


def list_members(
    raft: Raft, leader: Leader, address_book: AddressBook, diverged_voters: tuple[str, ...]
) -> MemberList:
    """Build the response. `diverged_voters` names the voters whose state hashes conflict."""
    config = raft.config
    return MemberList(
        leader=raft.name,
        term=raft.term,
        config_index=config.index,
        change_pending=config.index > raft.commit_index,
        commit_index=raft.commit_index,
        feature_level=config.feature_level,
        removed=sorted({record.name for record in config.removed} - set(config.names)),
        members=[
            _describe_member(raft, leader, address_book, record, record.name in diverged_voters)
            for record in config.records
        ],
        member_add_error=bootstrap_guard.growth_problem(raft),
        warnings=bootstrap_guard.member_warnings(raft, leader),
    )


def _describe_member(
    raft: Raft, leader: Leader, address_book: AddressBook, record: MemberRecord, has_diverged: bool
) -> MemberReport:
    # The trusted lookup ignores addresses that are known only from other members' reports.
    address = address_book.lookup_trusted(record.name)
    health = get_health(raft, leader, record.name)
    status = MemberReport(
        name=record.name,
        role=_role_name(raft, record),
        auto_promote=record.promote and not record.is_voter,
        replaceable=record.promote and record.is_voter,
        disk_id=record.disk_id,
        peer_address=record.peer_address or address.peer_address,
        client_address=record.client_address or address.client_address,
        added_at_ms=record.added_at_ms,
        diverged=has_diverged,
        alive=health.alive,
        stalled=health.stalled,
        needs_snapshot=health.needs_snapshot,
    )
    progress = leader.progress.get(record.name)
    if record.name == raft.name:
        return replace(
            status,
            match_index=raft.persisted_index,
            disk_pressure=health.disk_pressure,
            version=raft.settings.release.version,
        )
    if progress is None:
        return status
    release = progress.status.release
    return replace(
        status,
        last_contact_ms=(raft.now.us - progress.last_contact_us) // MS,
        match_index=progress.match_index,
        lag_entries=health.lag_entries,
        lag_ms=(raft.now.us - progress.caught_up_us) // MS if health.lag_entries else 0,
        disk_pressure=health.disk_pressure,
        version=None if release is None else release.version,
    )


def _role_name(raft: Raft, record: MemberRecord) -> str:
    if record.name == raft.name:
        return "leader"
    if record.is_voter:
        return "voter"
    return "learner" if record.disk_id else "invited"
