"""Read all versions up to a revision, in the order in which they were written.

Nothing stays open between two steps. Versions do not change, so writes in between have no effect.
The position is a row id, which means the same on every replica.
"""

from dkv.kv.store import Store
from dkv.kv.version import Row, last_row_of
from dkv.limits import CHUNK_BYTES


class VersionCursor:
    """Reads from the first version after row id `after` to the end of `revision`."""

    def __init__(self, store: Store, revision: int, after: int = 0) -> None:
        self._store = store
        self._through = last_row_of(revision)
        self.after = after

    def take(self) -> list[Row]:
        """Return the next versions, about 256 KiB of them, or an empty list after the last."""
        found = self._store.scan(self.after, CHUNK_BYTES, self._through)
        if found:
            self.after = found[-1][0]
        return found
