"""A `Store` (dkv/kv/store.py) that keeps versions in a dict, and never restarts."""

from collections.abc import Iterable

from dkv.kv.sorted_set import SortedSet
from dkv.kv.store import SLICE_BYTES, Meta
from dkv.kv.version import Row, Version, version_bytes
from dkv.limits import INT_MAX


class DictStore:
    """It has what a state machine needs that receives no snapshot and has no disk that can fail."""

    errors = ()
    is_thinned = False

    def __init__(self) -> None:
        self._meta = Meta(disk=1)
        self._versions: dict[int, Row] = {}
        self._rows = SortedSet(0)

    def meta(self) -> Meta:
        return self._meta

    def sessions(self) -> Iterable[tuple[int, bytes]]:
        return ()

    def staged(self) -> None:
        return None

    def add(self, version: Row) -> None:
        self._versions[version[0]] = version
        self._rows.add(version[0])

    def version(self, row: int) -> Version:
        return Version._make(self._versions[row])

    def scan(self, after: int, size: int = SLICE_BYTES, through: int = INT_MAX) -> list[Row]:
        found = []
        for row in self._rows.since(after + 1):
            if row > through or size <= 0:
                break
            found.append(self._versions[row])
            size -= version_bytes(found[-1])
        return found

    def drop(self, rows: list[int]) -> tuple[int, int]:
        gone = [row for row in rows if self._versions.pop(row, None)]
        for row in gone:
            self._rows.remove(row)
        return len(rows), sum(gone)

    def merge(self) -> None:
        """Deleted versions leave no gaps here."""

    def commit(self, meta: Meta, _changed: object, _ended: object) -> None:
        self._meta = meta

    def settle(self, *, wait: bool = False) -> bool:
        return True

    def sizes(self) -> dict[str, int]:
        return dict.fromkeys(("state_bytes", "live_bytes", "free_bytes"), 0)
