"""Keep the newest backups of a cluster in a store, for `dkvctl snapshot save --keep`.

Backups are named dkv-TIME-CLUSTER.dkv[.age], so they sort by time. No other files are deleted, not
even backups of another cluster. If a cluster is wiped by accident, it starts again empty and with a
new id. Its scheduled backups must not displace the old ones, which are needed to recover the data.
"""

import re
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import IO, TypeVar

from dkv.backup.directory_store import DirectoryStore
from dkv.backup.object_store import ObjectStore, StorageError, StorageFullError
from dkv.formatting.text import format_count
from dkv.host.output_files import remove_abandoned_temp_files

_NAME = re.compile(r"dkv-\d{8}T\d{6}\.\d{3}Z-(?P<cluster>[0-9a-f]{8})\.dkv(\.age)?")

T = TypeVar("T")


def newest_of_each_cluster(names: Iterable[str]) -> list[str]:
    """Return the name of each cluster's newest backup, oldest first. Ignores other names."""
    matches = filter(None, map(_NAME.fullmatch, sorted(names)))
    return sorted({match["cluster"]: match.string for match in matches}.values())


class Rotation:
    """Stores one new backup and deletes old ones.

    Args:
        store: The directory or prefix with the backups.
        cluster: The cluster id.
        wall_ms: The Unix time at which the new backup starts.
        is_encrypted: Whether the new backup is encrypted.

    Attributes:
        name: The name of the new backup.
        url: Its path or URL.
    """

    def __init__(
        self, store: ObjectStore, cluster: bytes, wall_ms: int, is_encrypted: bool = False
    ) -> None:
        self._store = store
        # The last bytes of the id differ even between identically configured clusters.
        self._cluster_suffix = cluster[-4:].hex()
        timestamp = time.strftime("%Y%m%dT%H%M%S", time.gmtime(wall_ms // 1_000))
        extension = "dkv.age" if is_encrypted else "dkv"
        self.name = f"dkv-{timestamp}.{wall_ms % 1_000:03}Z-{self._cluster_suffix}.{extension}"
        self.url = f"{store.url}/{self.name}"

    def save(
        self, write: Callable[[IO[bytes]], T], keep: int, on_delete: Callable[[str], object]
    ) -> T:
        """Store the new backup, and then delete all but the newest `keep`.

        If the store is full, backups beyond the newest `keep` are deleted first, so that lowering
        `keep` helps. The new backup is always kept, even if the clock has gone backwards.

        Args:
            write: Writes the backup to a stream. It is called again after making room.
            keep: The number of backups to keep, at least 1.
            on_delete: Called with the path or URL of each deleted backup.

        Returns:
            The result of `write`.

        Raises:
            StorageError: The backup cannot be stored, or an old one cannot be deleted.
        """
        self._remove_unfinished()
        result = self._write_making_room(write, keep, on_delete)
        try:
            self._remove_old(keep, on_delete)
        except StorageError as error:
            raise StorageError(
                f"saved {self.url}, but could not delete old backups: {error}"
            ) from None
        return result

    def _write_making_room(
        self, write: Callable[[IO[bytes]], T], keep: int, on_delete: Callable[[str], object]
    ) -> T:
        while True:
            try:
                with self._store.open_write(self.name) as stream:
                    return write(stream)
            except StorageFullError:
                if not self._remove_old(keep, on_delete):
                    raise self._no_room_error() from None

    def _no_room_error(self) -> StorageFullError:
        count = len(self._backups())
        hint = f", or use --keep {count - 1} or lower to delete the oldest" if count > 1 else ""
        return StorageFullError(
            f"no space left in {self._store.url}, which holds {format_count(count, 'backup')} of "
            f"this cluster; add space{hint}"
        )

    def _remove_unfinished(self) -> None:
        """Delete the temporary files of killed runs, to free space for the new backup."""
        if isinstance(self._store, DirectoryStore):
            with suppress(OSError):  # The store reports an unusable directory.
                remove_abandoned_temp_files(self._store.url, self._is_own)

    def _remove_old(self, keep: int, on_delete: Callable[[str], object]) -> bool:
        """Delete the backups beyond the newest `keep`, and return whether there were any."""
        old_names = [name for name in self._backups()[:-keep] if name != self.name]
        for name in old_names:
            self._store.delete([name])
            on_delete(f"{self._store.url}/{name}")
        return bool(old_names)

    def _backups(self) -> list[str]:
        return sorted(entry.name for entry in self._store.list("dkv-") if self._is_own(entry.name))

    def _is_own(self, name: str) -> bool:
        match = _NAME.fullmatch(name)
        return match is not None and match["cluster"] == self._cluster_suffix
