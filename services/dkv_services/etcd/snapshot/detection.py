"""Open a backup in dkv's format or in etcd's. Only the latter needs the `etcd` extra."""

from typing import IO

from dkv._extras import require_protobuf
from dkv_services.backup.file_format import BackupReader, BackupSource
from dkv_services.etcd.snapshot.bolt import has_bolt_magic
lazy from dkv_services.etcd.snapshot.reader import SnapshotReader


def open_backup(file: IO[bytes], name: str, skip_hash_check: bool = False) -> BackupSource:
    """Return the reader for a file's format.

    Args:
        file: A stream at the start of the backup. etcd's format is recognised only if it can seek.
        name: How error messages refer to the file.
        skip_hash_check: Accept an etcd database that has no hash.

    Raises:
        Misconfigured: The file is invalid, or the libraries for its format are not installed.
    """
    if not (file.seekable() and has_bolt_magic(file)):
        return BackupReader(file, name)
    require_protobuf("reading an etcd snapshot")
    return SnapshotReader(file, name, skip_hash_check)
