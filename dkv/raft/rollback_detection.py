"""Finds disks that were put back to an earlier state. Every member remembers what each has held.

For each disk this is the highest index that was both committed and acknowledged by it. Such an
entry is never truncated, so a log that ends before it has lost it. (An entry that was only
acknowledged proves nothing, because a later term may replace it.) The numbers spread like this:

    a leader learns them from acknowledgements, and sends them with its regular heartbeats
    each member saves them in its watermark file, together with writes that happen anyway
    candidates and voters tell each other, so no majority in which one member remembers can elect a
    leader with the help of a disk that was put back
"""

from collections.abc import Iterable

from dkv.messages.messages import DiskAck
from dkv.raft.configuration import Configuration


class AcknowledgedIndexes:
    def __init__(self, known: Iterable[DiskAck] = ()) -> None:
        self._known = dict(known)

    def of(self, disk: int) -> int:
        """The index that this disk must hold; 0 if nothing is known."""
        return self._known.get(disk, 0)

    def learn(self, held: Iterable[DiskAck], config: Configuration) -> None:
        """Take what another member knows, for members' disks only. The numbers only grow: a lower
        one is merely older."""
        disks = {disk for _name, disk in config.members if disk}
        for disk, index in held:
            if disk in disks and index > self.of(disk):
                self._known[disk] = index

    def of_members(self, config: Configuration) -> tuple[DiskAck, ...]:
        """What this node knows of the members' disks, to be sent and saved."""
        known = self._known
        return tuple(
            [DiskAck(disk, known[disk]) for _name, disk in config.members if known.get(disk)]
        )
