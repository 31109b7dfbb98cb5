"""An in-memory replacement for the state machine's SQLite store."""

from collections.abc import Iterable

from dkv._limits import INT_MAX
from dkv_actors.core.kv.sorted_set import SortedSet
from dkv_actors.core.kv.store import SLICE_BYTES, Meta, RecordId, StoreSizes
from dkv_actors.core.kv.version import Version, version_bytes


class DictStore:
    """The part of the interface `Store` that is needed without restarts, snapshots or a disk."""

    errors = ()  # The exception types that indicate a storage failure.

    def __init__(self) -> None:
        # Any disk id will do here.
        self._meta = Meta(disk_id=1)
        self._versions: dict[int, Version] = {}
        self._ids = SortedSet(0)  # The argument is a lower bound for the values.

    def meta(self) -> Meta:
        """Return the metadata of the last commit."""
        return self._meta

    def records(self) -> Iterable[tuple[RecordId, bytes]]:
        """Return no session, lease or access records, because they are needed only at a restart."""
        return ()

    def staged(self) -> None:
        """Return None, because no snapshot is ever being received."""

    def has_space_for(self, _size: int) -> bool:
        """Return True, because there is no disk."""
        return True

    def add(self, version: Version) -> None:
        """Store a new version of a key."""
        self._versions[version.id] = version
        self._ids.add(version.id)

    def version(self, version_id: int) -> Version:
        """Return the version with this id."""
        return self._versions[version_id]

    def versions(self, ids: list[int], size: int | None) -> list[Version]:
        """Return the versions with these ids, until their sizes add up to `size` bytes."""
        if size is None:
            return list(map(self.version, ids))
        versions = []
        for version_id in ids:
            versions.append(self.version(version_id))
            size -= version_bytes(versions[-1])
            if size <= 0:
                break
        return versions

    def scan(self, after: int, size: int = SLICE_BYTES, through: int = INT_MAX) -> list[Version]:
        """Return about `size` bytes of versions, with ids above `after` and up to `through`."""
        versions = []
        for version_id in self._ids.iter_from(after + 1):
            if version_id > through or size <= 0:
                break
            versions.append(self._versions[version_id])
            size -= version_bytes(versions[-1])
        return versions

    def drop(self, ids: list[int]) -> tuple[int, int]:
        """Delete versions. Return the number of ids processed and the sum of the deleted ids.

        The caller maintains the sum of all stored ids as a checksum.
        """
        deleted_ids = [version_id for version_id in ids if self._versions.pop(version_id, None)]
        for version_id in deleted_ids:
            self._ids.remove(version_id)
        return len(ids), sum(deleted_ids)

    def must_commit_early(self) -> bool:
        """Return False, because there is no disk."""
        return False

    def has_space_to_commit(self) -> bool:
        """Return True, because there is no disk."""
        return True

    def commit(self, meta: Meta, _changed: object, _deleted: object) -> None:
        """Store the metadata, and ignore the changed and deleted records."""
        self._meta = meta

    def poll_commit(self, *, wait: bool = False) -> bool:
        """Return True, because commits complete immediately."""
        return True

    def sizes(self) -> StoreSizes:
        """Report that no disk space is used."""
        return StoreSizes()
