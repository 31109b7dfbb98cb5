"""Bootstrapping a new cluster.

Members are identified by their disk id. The initial members know only each other's names, so a new
cluster starts in three steps:

1. A first leader is elected unanimously.
2. The leader appends an INITIAL_CONFIG entry, which records the disk id that each vote came from.
3. When all members have that entry, the leader appends a BOOTSTRAPPED entry. The cluster serves
   clients once BOOTSTRAPPED is committed.

A majority would not be enough in step 1. Suppose that n1 and n2 acknowledge a write, and then n2 is
wiped while n1 is partitioned away. n3 and the empty n2 could bootstrap a second cluster that lacks
the write.

In a restored cluster, one member starts with a state and a compacted log. The others can only store
INITIAL_CONFIG after a snapshot, so step 3 also proves that all members have the state.
"""

from dkv._ids import NONCE_BYTES
from dkv_actors.core.messages.entries import EntryKind, pack_bootstrapped
from dkv_actors.core.raft import membership, proposals
from dkv_actors.core.raft.configuration import pack_members
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.roles import Leader


def append_initial_members(raft: Raft, leader: Leader, votes: dict[str, int]) -> None:
    """Append the INITIAL_CONFIG entry. `votes` maps the name of each voter to its disk id."""
    assert len(votes) >= len(raft.config.voters)
    records = [
        raft.lookup_initial_member(name)._replace(disk_id=disk_id, added_at_ms=raft.now.wall_ms)
        for name, disk_id in votes.items()
    ]
    proposals.append_entry(raft, leader, EntryKind.INITIAL_CONFIG, pack_members(records))


def maybe_complete(raft: Raft, leader: Leader) -> None:
    """Append BOOTSTRAPPED once every member has INITIAL_CONFIG and has reported its version."""
    config = raft.config
    if config.bootstrapped_index or raft.commit_index < leader.first_index:
        return
    if any(
        progress.match_index < config.initial_config_index for progress in leader.progress.values()
    ):
        return
    if feature_level := membership.common_feature_level(raft, leader):
        # The nonce distinguishes this cluster from an earlier cluster with the same settings.
        # Any random value will do, so use the boot id.
        nonce = raft.me.boot_id.to_bytes(NONCE_BYTES)
        proposals.append_entry(
            raft, leader, EntryKind.BOOTSTRAPPED, pack_bootstrapped(feature_level, nonce)
        )


def missing_members(raft: Raft, leader: Leader) -> tuple[str, ...]:
    """Return the names of the members that the bootstrap is still waiting for."""
    if raft.is_bootstrapped:
        return ()
    required_index = max(raft.config.initial_config_index, 1)
    return tuple(
        name for name, progress in leader.progress.items() if progress.match_index < required_index
    )
