"""Decides whether a cluster is guaranteed to detect that a data directory was rolled back.

A rolled-back disk has lost entries that it acknowledged. To detect this, every member records in
its watermark file the highest index that each other disk has acknowledged. Detection is guaranteed
if the rolled-back node cannot form a majority without a member that has recorded a lost index.

`world` is the simulated cluster.

An image is an earlier copy of a disk. `tampered_nodes` have had their disks damaged by a test.
"""

from typing import Any

from dkv_actors.core.raft.configuration import Configuration, apply_entry
from dkv_actors.core.raft.quorum import majority
from tests.support.stores import SimDisk


def is_rollback_detectable(world: Any, name: str, image: SimDisk) -> bool:
    """Return whether the cluster must notice if the voter `name` restarts from `image`."""
    disks = [node.disk for node in world.nodes.values() if node.disk.hard_state]
    config = max(map(_read_latest_config, disks), key=lambda candidate: candidate.index)
    member = config.record(name)
    if (
        member is None
        or not member.is_voter
        or image.hard_state is None
        or image.hard_state.disk_id != member.disk_id
    ):
        return False
    trusted = [
        voter
        for voter in config.voters
        if voter != name and voter not in world.invariants.tampered_nodes
    ]
    witnesses = [
        voter
        for voter in trusted
        if _read_acked_index(world.nodes[voter].disk, member.disk_id) > image.last_index
    ]
    # A node accepts messages only from members that it knows, or that those introduce. If all have
    # been replaced since the copy, it stays isolated, and so never learns of its rollback.
    old_config = _read_latest_config(image)
    if not any(old_config.is_member(voter, config.get_disk_id(voter)) for voter in trusted):
        return False
    # The node is back in its old configuration, where it may find a majority among other members.
    return all(
        len(set(each.voters) - set(witnesses)) < majority(len(each.voters))
        for each in (config, old_config)
    )


def _read_latest_config(disk: SimDisk) -> Configuration:
    """Return the newest configuration of a log."""
    assert disk.hard_state is not None
    config = disk.hard_state.configuration()
    for index in sorted(disk.entries):
        config = apply_entry(disk.entries[index], config)
    return config


def _read_acked_index(disk: SimDisk, other_disk_id: int) -> int:
    """Return the highest index that `disk` has recorded as acknowledged by another disk."""
    # Writes alternate between two slots of the watermark file. Rely on the older slot, which has
    # the lower index, because a crash may tear the newer.
    indexes = [
        dict(watermark.acknowledged).get(other_disk_id, 0) for watermark in disk.watermarks()
    ]
    return min(indexes, default=0)
