"""Decides whether a cluster must notice that a data directory was put back to an earlier moment.

Such a disk has forgotten its promises, so other members must remember them. Those that do not
remember must be too few to form a majority together with it.
"""

from typing import Any

from dkv.raft.configuration import Configuration, apply_entry
from dkv.raft.quorum import majority
from tests.support.stores import SimDisk


def is_rollback_detectable(world: Any, name: str, image: SimDisk) -> bool:
    """Return whether the rollback must be found when the voter `name` starts with this image."""
    disks = [node.disk for node in world.nodes.values() if node.disk.hard_state]
    config = max(map(_configuration, disks), key=lambda c: c.index)
    seat = config.record(name)
    if (
        seat is None
        or not seat.is_voter
        or image.hard_state is None
        or image.hard_state.disk_id != seat.disk_id
    ):
        return False
    trusted = [n for n in config.voters if n != name and n not in world.invariants.tampered_nodes]
    remember = [
        n for n in trusted if _remembered(world.nodes[n].disk, seat.disk_id) > image.last_index
    ]
    return len(config.voters) - len(remember) < majority(len(config.voters))


def _configuration(disk: SimDisk) -> Configuration:
    """Return the newest configuration of a log."""
    assert disk.hard_state is not None
    found = disk.hard_state.configuration()
    for index in sorted(disk.entries):
        found = apply_entry(disk.entries[index], found)
    return found


def _remembered(disk: SimDisk, other: int) -> int:
    """Return the remembered index in the older slot, because a crash may tear the newer one."""
    slots = [dict(slot[1].acknowledged).get(other, 0) for slot in disk.slots if slot is not None]
    return min(slots, default=0)
