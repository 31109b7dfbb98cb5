"""Detects a member whose disk was rolled back, for example by restoring a VM snapshot.

Raft assumes that a node never forgets what it has acknowledged. To check this, every member
remembers the highest committed index that each member has acknowledged. A committed entry is never
truncated, so a log that ends before this index has lost data. An uncommitted entry proves nothing,
because a later leader may replace it.

The indexes are kept by disk id. A member that rejoins with a new directory is thus not expected to
have the entries of its old one.

The indexes spread as follows:

- The leader derives them from acknowledgements, and includes them in periodic heartbeats.
- Every member stores them on disk, along with writes that happen anyway.
- Candidates and voters exchange them. So a rolled-back node cannot help to elect a leader as long
  as one member of the electing majority remembers its index.
"""

from collections.abc import Iterable

from dkv_actors.core.messages.messages import DiskAck
from dkv_actors.core.raft.configuration import Configuration


class AcknowledgedIndexes:
    """The highest committed index that each member's disk is known to have acknowledged."""

    def __init__(self, acks: Iterable[DiskAck] = ()) -> None:
        self._index_by_disk_id: dict[int, int] = dict(acks)

    def get(self, disk_id: int) -> int:
        """Return the index that this disk must contain, or 0 if nothing is known."""
        return self._index_by_disk_id.get(disk_id, 0)

    def merge(self, acks: Iterable[DiskAck], config: Configuration) -> None:
        """Keep the highest index for each disk. Disks that are not in `config` are ignored."""
        member_disk_ids = {record.disk_id for record in config.records if record.disk_id}
        for disk_id, index in acks:
            if disk_id in member_disk_ids and index > self.get(disk_id):
                self._index_by_disk_id[disk_id] = index

    def for_members(self, config: Configuration) -> tuple[DiskAck, ...]:
        """Return the known indexes of the members of `config`."""
        return tuple(
            DiskAck(record.disk_id, index)
            for record in config.records
            if (index := self.get(record.disk_id))
        )
