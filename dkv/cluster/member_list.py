"""The answer to `member_list`: the members as the leader sees them."""

from typing import Any

from dkv.cluster import bootstrap
from dkv.cluster.address_book import AddressBook
from dkv.limits import MS
from dkv.raft import membership_rules
from dkv.raft.configuration import MemberRecord
from dkv.raft.core import Raft
from dkv.raft.progress import Progress
from dkv.raft.roles import Leader


def list_members(
    raft: Raft, lead: Leader, book: AddressBook, differing: tuple[str, ...]
) -> dict[str, Any]:
    """`differing` are the voters whose state hashes differ."""
    config, members = raft.config, []
    for record in config.records:
        _name, peer, _key, client = book.known(record.name)
        members.append(
            {
                "name": record.name,
                "role": _role(raft, record),
                "promote": record.promote,
                "disk": record.disk,
                "peer_address": record.peer or peer,
                "client_address": record.client or client,
                "since": record.since,
                "differs": record.name in differing,
                **_health(raft, record.name, lead.progress.get(record.name)),
            }
        )
    return {
        "leader": raft.name,
        "term": raft.term,
        "index": config.index,
        "pending": config.index > raft.commit,
        "commit": raft.commit,
        "level": config.level,
        "removed": sorted({record.name for record in config.removed} - set(config.names)),
        "members": members,
        "cannot_grow": bootstrap.growth_refusal(raft),
        "warnings": bootstrap.warnings(raft, lead),
    }


def _health(raft: Raft, name: str, progress: Progress | None) -> dict[str, Any]:
    if name == raft.name or progress is None:
        here = name == raft.name
        rest = dict.fromkeys(("heard_ms", "match", "lag_entries", "lag_ms", "space_level"))
        return {"alive": here, **rest, "version": raft.settings.release.version if here else None}
    lag = max(raft.commit - progress.match, 0)
    return {
        "alive": membership_rules.is_alive(raft, progress),
        "heard_ms": (raft.now.us - progress.heard_us) // MS,
        "match": progress.match,
        "lag_entries": lag,
        "lag_ms": (raft.now.us - progress.caught_up_us) // MS if lag else 0,
        "space_level": progress.space,
        "version": progress.release.version if progress.release else None,
    }


def _role(raft: Raft, record: MemberRecord) -> str:
    if record.name == raft.name:
        return "leader"
    if record.voting:
        return "voter"
    return "learner" if record.disk else "invited"
