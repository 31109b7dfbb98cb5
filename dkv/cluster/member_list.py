"""The answer to `member_list`: the members as the leader sees them."""

from typing import Any

from dkv.cluster import bootstrap_guard
from dkv.cluster.address_book import AddressBook
from dkv.limits import MS
from dkv.raft.configuration import MemberRecord
from dkv.raft.core import Raft
from dkv.raft.member_health import health_of
from dkv.raft.roles import Leader


def list_members(
    raft: Raft, lead: Leader, book: AddressBook, differing: tuple[str, ...]
) -> dict[str, Any]:
    """`differing` are the voters whose state hashes differ."""
    config = raft.config
    members = []
    for record in config.records:
        _name, peer, _key, client = book.known(record.name)
        members.append(
            {
                "name": record.name,
                "role": _role(raft, record),
                "promote": record.promote,
                "disk": record.disk_id,
                "peer_address": record.peer_address or peer,
                "client_address": record.client_address or client,
                "since": record.added_at_ms,
                "differs": record.name in differing,
                **_health(raft, lead, record.name),
            }
        )
    return {
        "leader": raft.name,
        "term": raft.term,
        "index": config.index,
        "pending": config.index > raft.commit_index,
        "commit": raft.commit_index,
        "level": config.feature_level,
        "removed": sorted({record.name for record in config.removed} - set(config.names)),
        "members": members,
        "cannot_grow": bootstrap_guard.growth_refusal(raft),
        "warnings": bootstrap_guard.warnings(raft, lead),
    }


def _health(raft: Raft, lead: Leader, name: str) -> dict[str, Any]:
    health = health_of(raft, lead, name)
    fields: dict[str, Any] = {
        "alive": health.alive,
        "stalled": health.stalled,
        "installing": health.installing,
        **dict.fromkeys(("heard_ms", "match", "lag_entries", "lag_ms", "space_level", "version")),
    }
    progress = lead.progress.get(name)
    if name == raft.name:
        fields["match"] = raft.persisted_index
        fields["space_level"] = health.space_level
        fields["version"] = raft.settings.release.version
    elif progress is not None:
        fields["heard_ms"] = (raft.now.us - progress.heard_us) // MS
        fields["match"] = progress.match_index
        fields["lag_entries"] = health.lag_entries
        fields["lag_ms"] = (raft.now.us - progress.caught_up_us) // MS if health.lag_entries else 0
        fields["space_level"] = health.space_level
        fields["version"] = progress.release.version if progress.release else None
    return fields


def _role(raft: Raft, record: MemberRecord) -> str:
    if record.name == raft.name:
        return "leader"
    if record.is_voter:
        return "voter"
    return "learner" if record.disk_id else "invited"
