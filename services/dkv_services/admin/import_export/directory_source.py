"""Read a directory tree as keys and values: a file's relative path and its content.

An entry may become a link at any time after the walk has listed it. So no call that opens a file
follows a link: a file is opened by its name in its open directory, and a link by the real path
that the walk has approved.
"""

import os
import stat
from collections.abc import Iterator

from dkv._host.files import open_below, open_untrusted
from dkv_services.admin.import_export.directory_walk import (
    DirectoryListing,
    DirectoryWalk,
    display_path,
    path_to_key,
    skip_path,
)
from dkv_services.admin.import_export.private_keys import holds_private_key
from dkv_services.admin.import_export.source_items import (
    KeyMapping,
    KeyValue,
    SizeLimits,
    SkippedItem,
    skip_too_large,
)

PRIVATE_KEY_REASON = "file holds a private key"


class FileReader:
    """Reads the files that a walk has listed.

    Args:
        walk: Decides which links are followed.
        mapping: Turns a relative path into its key.
        limits: Larger keys and values are skipped.
        allow_private_keys: Also read files with a private key. They are skipped by default,
            because a key's history and backups outlive its deletion.
    """

    def __init__(
        self,
        walk: DirectoryWalk,
        mapping: KeyMapping,
        limits: SizeLimits,
        *,
        allow_private_keys: bool = False,
    ) -> None:
        self._walk = walk
        self._mapping = mapping
        self._limits = limits
        self._allow_private_keys = allow_private_keys

    def read(self, listing: DirectoryListing) -> Iterator[KeyValue | SkippedItem]:
        """Lazily yield one item for each of a listing's files."""
        try:
            directory_fd = open_below(self._walk.root, listing.real_path)
        except OSError:  # Windows cannot open a directory. Any other cause recurs for each file.
            directory_fd = None
        try:
            for name in listing.files:
                yield self._read_file(listing, name, directory_fd)
        finally:
            if directory_fd is not None:
                os.close(directory_fd)

    def _read_file(
        self, listing: DirectoryListing, name: str, directory_fd: int | None
    ) -> KeyValue | SkippedItem:
        path = listing.relative_path + name
        try:
            fd = self._open(listing, name, directory_fd)
            if isinstance(fd, SkippedItem):
                return fd
            try:
                value = self._read_value(fd, path)
            finally:
                os.close(fd)
        except OSError as error:
            return skip_path(path, f"cannot read file: {error.strerror}")
        if isinstance(value, SkippedItem):
            return value
        if not self._allow_private_keys and holds_private_key(value):
            return skip_path(path, PRIVATE_KEY_REASON)
        return self._mapping.place(display_path(path), path_to_key(path), value, self._limits)

    def _open(
        self, listing: DirectoryListing, name: str, directory_fd: int | None
    ) -> int | SkippedItem:
        if directory_fd is not None:
            try:
                return open_untrusted(name, directory_fd)
            except OSError:
                pass  # It may be a link, for which the error number depends on the system.
        real_path = self._walk.resolve(listing.entry(name))
        if isinstance(real_path, SkippedItem):
            return real_path
        return open_below(self._walk.root, real_path)

    def _read_value(self, fd: int, path: str) -> bytes | SkippedItem:
        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode):
            return skip_path(path, "not a regular file")
        limit = self._limits.value_bytes
        value = os.read(fd, min(status.st_size, limit) + 1)
        if len(value) != status.st_size:  # The file has changed, or the read was cut short.
            with open(fd, "rb", closefd=False) as file:
                value += file.read(limit + 1 - len(value))
        if len(value) > limit:
            size = max(status.st_size, len(value))
            return skip_too_large(display_path(path), "value", size, limit)
        return value
