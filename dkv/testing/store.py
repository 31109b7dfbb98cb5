"""A `Store` (dkv/kv/store.py) that keeps versions in a dict, and never restarts."""

from collections.abc import Iterable

from dkv.kv.sorted_set import SortedSet
from dkv.kv.store import SLICE_BYTES, Meta
from dkv.kv.version import Version, version_bytes
from dkv.limits import INT_MAX


class DictStore:
    """It has what a state machine needs that receives no snapshot and has no disk that can fail."""

    errors = ()
    needs_merge = False

    def __init__(self) -> None:
        self._meta = Meta(disk_id=1)
        self._versions: dict[int, Version] = {}
        self._ids = SortedSet(0)

    def meta(self) -> Meta:
        return self._meta

    def records(self) -> Iterable[tuple[int, bytes]]:
        return ()

    def staged(self) -> None:
        return None

    def add(self, version: Version) -> None:
        self._versions[version.id] = version
        self._ids.add(version.id)

    def version(self, version_id: int) -> Version:
        return self._versions[version_id]

    def scan(self, after: int, size: int = SLICE_BYTES, through: int = INT_MAX) -> list[Version]:
        found = []
        for version_id in self._ids.iter_from(after + 1):
            if version_id > through or size <= 0:
                break
            found.append(self._versions[version_id])
            size -= version_bytes(found[-1])
        return found

    def drop(self, ids: list[int]) -> tuple[int, int]:
        gone = [version_id for version_id in ids if self._versions.pop(version_id, None)]
        for version_id in gone:
            self._ids.remove(version_id)
        return len(ids), sum(gone)

    def merge(self) -> None:
        """Deleted versions leave no gaps here."""

    def commit(self, meta: Meta, _changed: object, _ended: object) -> None:
        self._meta = meta

    def poll_commit(self, *, wait: bool = False) -> bool:
        return True

    def sizes(self) -> dict[str, int]:
        return dict.fromkeys(("state_bytes", "live_bytes", "free_bytes"), 0)
