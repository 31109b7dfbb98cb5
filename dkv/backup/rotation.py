"""Keep the newest backups of a cluster in a directory, for `dkvctl snapshot save --keep`.

Backups are named dkv-TIME-CLUSTER.dkv, so they sort by time. No other files are deleted, not even
backups of another cluster. If a cluster is wiped by accident, it starts again empty and with a new
id. Its scheduled backups must not displace the old ones, which are needed to recover the data.
"""

import os
import re
import time
from pathlib import Path

from dkv.host.files import FileError
from dkv.host.output_files import remove_abandoned_temp_files

_TIME = r"\d{8}T\d{6}\.\d{3}Z"


class Rotation:
    """Names a new backup and deletes old ones. The methods raise `FileError` on failure.

    Args:
        directory: The backup directory.
        cluster: The cluster id.
        wall_ms: The Unix time at which the new backup starts.

    Attributes:
        path: The file for the new backup.
    """

    def __init__(self, directory: Path, cluster: bytes, wall_ms: int) -> None:
        # The last bytes of the id differ even between identically configured clusters.
        cluster_suffix = cluster[-4:].hex()
        timestamp = time.strftime("%Y%m%dT%H%M%S", time.gmtime(wall_ms // 1_000))
        self.path = directory / f"dkv-{timestamp}.{wall_ms % 1_000:03}Z-{cluster_suffix}.dkv"
        self._matches_name = re.compile(rf"dkv-{_TIME}-{cluster_suffix}\.dkv").fullmatch

    def remove_unfinished(self) -> None:
        """Delete the temporary files of killed runs, to free space for the new backup."""
        try:
            remove_abandoned_temp_files(str(self.path.parent), self._matches_name)
        except OSError as error:
            raise FileError(
                f"cannot read backup directory {self.path.parent}: {error.strerror}"
            ) from error

    def remove_old(self, keep: int) -> list[Path]:
        """Delete all but the newest `keep` backups, and return the deleted paths.

        The new backup is always kept, even if the clock has gone backwards.
        """
        try:
            names = sorted(filter(self._matches_name, os.listdir(self.path.parent)))
            old_paths = [
                self.path.with_name(name) for name in names[:-keep] if name != self.path.name
            ]
            for path in old_paths:
                path.unlink(missing_ok=True)
        except OSError as error:
            message = f"saved {self.path}, but could not delete old backups: {error.filename}"
            raise FileError(f"{message}: {error.strerror}") from error
        return old_paths
