"""A folder that keeps the newest backups of a cluster, for `dkvctl snapshot save --keep`.

A backup is named dkv-TIME-CLUSTER.dkv, so the names sort by time. Other files are never deleted.
Nor are the backups of another cluster: one that began empty by mistake must not displace them.
"""

import os
import re
import time
from pathlib import Path

from dkv.host.files import FileError
from dkv.host.output_files import remove_abandoned_temp_files

_TIME = r"\d{8}T\d{6}\.\d{3}Z"


class Rotation:
    """`path` is the file for a backup that begins at `wall_ms` (Unix time) in the cluster with the
    id `cluster`. The methods raise `FileError`."""

    def __init__(self, directory: Path, cluster: bytes, wall_ms: int) -> None:
        mark = cluster[-4:].hex()  # the end of the id differs even between clusters of equal names
        second = time.strftime("%Y%m%dT%H%M%S", time.gmtime(wall_ms // 1_000))
        self.path = directory / f"dkv-{second}.{wall_ms % 1_000:03}Z-{mark}.dkv"
        self._is_own = re.compile(rf"dkv-{_TIME}-{mark}\.dkv").fullmatch

    def remove_unfinished(self) -> None:
        """Delete what killed runs have left behind. It may take the room of the next backup."""
        try:
            remove_abandoned_temp_files(str(self.path.parent), self._is_own)
        except OSError as error:
            raise FileError(f"{self.path.parent} cannot be read: {error.strerror}") from error

    def remove_old(self, keep: int) -> list[Path]:
        """Delete all backups but the newest `keep`, and return them. `path` stays in any case,
        because the clock may have gone back."""
        try:
            names = sorted(filter(self._is_own, os.listdir(self.path.parent)))
            old = [self.path.with_name(name) for name in names[:-keep] if name != self.path.name]
            for path in old:
                path.unlink(missing_ok=True)
        except OSError as error:
            message = f"{self.path} is saved, but old backups stay: {error.filename}"
            raise FileError(f"{message}: {error.strerror}") from error
        return old
