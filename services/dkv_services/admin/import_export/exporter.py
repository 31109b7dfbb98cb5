"""Export keys and values at a single revision, in the format of `export_format`."""

import json
from itertools import chain
from pathlib import Path
from typing import IO, NamedTuple

from dkv._host.files import FileError, is_file, open_input
from dkv._host.output_files import is_stream
from dkv._input.text_files import read_lines
from dkv._limits import KIB, MAX_LIST_LIMIT
from dkv.client import Client
from dkv_services.admin.import_export.export_format import ExportWriter, is_boundary
from dkv_services.admin.import_export.progress import ProgressReporter
from dkv_services.formatting.text import format_count

_MAX_BOUNDARY_BYTES = 32 * KIB  # A header has a prefix, in which each byte may be an escape.


class ExportResult(NamedTuple):
    """A summary of a finished export.

    Attributes:
        revision: The revision at which the keys were read.
        key_count: The number of exported keys.
        leased_count: The number of keys that were skipped because they have a lease.
    """

    revision: int
    key_count: int
    leased_count: int


def write_export(
    client: Client, file: IO[bytes], prefix: bytes, revision: int | None, progress: ProgressReporter
) -> ExportResult:
    """Write the keys under a prefix, except leased keys, which an import would make permanent.

    Args:
        client: The client to read with.
        file: The output stream.
        prefix: The prefix, or b"" for all keys.
        revision: The revision to read at, or None for the latest.
        progress: Receives an update after each page.

    Raises:
        RequestError: A read failed, for example because the revision was compacted.
    """
    total = client.count(prefix, revision=revision) if progress.is_shown else None
    pages = client._list_pages(prefix, None, {"revision": revision, "limit": MAX_LIST_LIMIT})
    first = next(pages)
    writer = ExportWriter(file, first.store_revision, prefix)
    leased_count = 0
    for page in chain([first], pages):
        for item in page.items:
            assert item.value is not None
            if item.lease:
                leased_count += 1
            else:
                writer.add(item.key, item.value)
        label = f"exporting: {format_count(writer.key_count, 'key')}"
        progress.show(label, writer.key_count + leased_count, total)
    writer.finish()
    return ExportResult(first.store_revision, writer.key_count, leased_count)


def refuse_empty_replacement(path: Path, result: ExportResult) -> None:
    """Raise `FileError` if an export of no keys is about to replace a file that may have some."""
    if not result.key_count and not is_stream(path) and is_file(path) and _may_have_keys(path):
        raise FileError(
            f"found no keys to export as of revision {result.revision}, so {path} is unchanged; "
            "check the prefix, or delete the file if you want an empty export"
        )


def _may_have_keys(path: Path) -> bool:
    """Return False only for an empty file, and for an export of no keys."""
    try:
        with open_input(path) as file:
            lines = filter(None, read_lines(file, str(path), _MAX_BOUNDARY_BYTES))
            return not all(is_boundary(json.loads(line)) for line in lines)
    except FileError, ValueError, RecursionError:
        return True
