"""Read a directory as keys and values, for both `dkvctl apply` and `dkvctl import`.

A file's relative path is its key, and its content is the value. Whatever must not become a key is
reported with its cure. The caller decides whether to go on without it.

An export or a snapshot is recognised after gzip too. A schedule's record is any JSON that parses as
one, with `schedule`, `since` and `next_due`.
"""

import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from dkv._schedule_record import parse_record
from dkv_services.admin.import_export.checkouts import Checkouts
from dkv_services.admin.import_export.directory_walk import (
    DirectoryListing,
    DirectoryWalk,
    display_path,
    path_to_key,
    skip_path,
)
from dkv_services.admin.import_export.file_reader import FileReader, SourceFile
from dkv_services.admin.import_export.private_keys import PRIVATE_KEY_REASON, holds_private_key
from dkv_services.admin.import_export.source_items import (
    KeyMapping,
    SizeLimits,
    SkippedItem,
    SourceItem,
)
from dkv_services.admin.import_export.source_options import Exclusions, SourceOptions
from dkv_services.admin.import_export.stand_ins import describe_stand_in

# An export, even after jq or a shell's byte order mark, a snapshot, or a backup's segment.
_DUMP_START = re.compile(rb'[\s\[\x80-\xff]*\{\s*"dkv_export"\s*:|dkv-(?:backup|changes) \d+\n')
_DUMP_START_BYTES = 100
_GZIP_START = b"\x1f\x8b"
_DUMP_REASON = "is an export or a snapshot of dkv, and may hold secrets; move it elsewhere"
_RECORD_REASON = (
    'looks like the record of a schedule, which only its task may write; rename its field "since" '
    'or "next_due"'
)


class DirectorySource:
    """Reads a directory. Its methods raise `SourceError` if none of it can be used.

    Args:
        directory: The root of the tree.
        exclusions: The names to leave out.
        options: What else to take.
        include_hidden: Also read the entries whose names start with a dot.

    Attributes:
        hidden_paths: The hidden entries that the latest pass over the tree has left out.
    """

    def __init__(
        self,
        directory: Path,
        exclusions: Exclusions,
        options: SourceOptions,
        *,
        include_hidden: bool = False,
    ) -> None:
        self.hidden_paths: list[str] = []
        self._options = options
        self._walk = DirectoryWalk(
            directory,
            include_hidden=include_hidden,
            is_excluded=exclusions.covers if exclusions.patterns else None,
        )
        self._checkouts = Checkouts(self._walk, include_ignored=options.ignored)

    def count_items(self) -> int:
        """Return how many items other than remarks `read` will yield, without reading a file."""
        return sum(
            len(each.files) if isinstance(each, DirectoryListing) else 1 for each in self._list()
        )

    def read(self, mapping: KeyMapping, limits: SizeLimits) -> Iterator[SourceItem]:
        """Lazily read the items. Larger keys and values than `limits` allows are skipped."""
        reader = FileReader(self._walk, limits.value_bytes)
        for listing in self._list():
            yield from self._checkouts.take_remarks()
            if isinstance(listing, SkippedItem):
                yield listing
                continue
            for file in reader.read(listing):
                yield self._to_item(file, mapping, limits) if isinstance(file, SourceFile) else file

    def _list(self) -> Iterator[DirectoryListing | SkippedItem]:
        self.hidden_paths = []
        for listing in self._walk:
            if isinstance(listing, DirectoryListing):
                self.hidden_paths += (listing.relative_path + name for name in listing.hidden)
                yield from self._checkouts.prune(listing)
            yield listing

    def _to_item(self, file: SourceFile, mapping: KeyMapping, limits: SizeLimits) -> SourceItem:
        path = file.relative_path
        if reason := describe_stand_in(file.content):
            return skip_path(path, reason)
        value = self._checkouts.restore(file)
        if isinstance(value, SkippedItem):
            return value
        if reason := self._why_refuse(path, value):
            return skip_path(path, reason)
        item = mapping.place(path, path_to_key(path), value, limits)
        return item._replace(name=display_path(path)) if isinstance(item, SkippedItem) else item

    def _why_refuse(self, path: str, value: bytes) -> str:
        if _is_dump(value):
            return _DUMP_REASON
        # Only its name tells an encrypted snapshot from a file that an application decrypts.
        if value.startswith(b"age-encryption.org/") and path.endswith((".dkv", ".dkv.age")):
            return _DUMP_REASON
        if not self._options.private_keys and holds_private_key(value):
            return PRIVATE_KEY_REASON
        return _RECORD_REASON if parse_record(value) else ""


def _is_dump(value: bytes) -> bool:
    start = value[:_DUMP_START_BYTES]
    if value.startswith(_GZIP_START):
        with suppress(zlib.error):
            start = zlib.decompressobj(zlib.MAX_WBITS | 16).decompress(value, _DUMP_START_BYTES)
    # Without its null bytes, ASCII text is the same in UTF-16 as in UTF-8.
    return bool(_DUMP_START.match(start.replace(b"\0", b"")))
