"""How a new cluster begins: its first leader appends FORMED, and OPENED once all have that.

`configuration` says why every founder must take part.
"""

from dkv.ids import NONCE_BYTES
from dkv.messages.entries import EntryKind, pack_bootstrapped
from dkv.raft import leader, membership_rules
from dkv.raft.configuration import pack_members
from dkv.raft.core import Raft
from dkv.raft.roles import Leader


def form(raft: Raft, lead: Leader, votes: dict[str, int]) -> None:
    """Append FORMED, the first configuration: the disks that voted (name → disk)."""
    since = raft.now.wall_ms
    records = [
        raft.describe(name)._replace(disk_id=disk, added_at_ms=since)
        for name, disk in votes.items()
    ]
    leader.append(raft, lead, EntryKind.INITIAL_CONFIG, pack_members(records))


def open_when_all_have_formed(raft: Raft, lead: Leader) -> None:
    """Append OPENED once every member has acknowledged FORMED. Clients are served from then on, at
    the feature level that all members know. The cluster's nonce is this node's boot id, which is
    drawn at random at each start."""
    config = raft.config
    if config.opened_index or raft.commit_index < lead.first:
        return
    level = membership_rules.common_level(raft, lead)
    if level and all(p.match_index >= config.formed_index for p in lead.progress.values()):
        nonce = raft.me.boot_id.to_bytes(NONCE_BYTES)
        leader.append(raft, lead, EntryKind.BOOTSTRAPPED, pack_bootstrapped(level, nonce))


def missing(raft: Raft, lead: Leader) -> tuple[str, ...]:
    """The members that have not acknowledged FORMED; () once the cluster is open."""
    if raft.is_bootstrapped:
        return ()
    return tuple(
        n for n, p in lead.progress.items() if p.match_index < max(raft.config.formed_index, 1)
    )
