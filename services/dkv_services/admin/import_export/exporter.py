"""Export keys and values at a single revision, in the format of `export_format`."""

from typing import IO, NamedTuple

from dkv.client import Client
from dkv_services.admin.import_export.export_format import ExportWriter
from dkv_services.admin.import_export.progress import ProgressReporter
from dkv_services.formatting.text import format_count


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
    # `full` requests all metadata of each key, including its lease.
    page = client.page(prefix, full=True, revision=revision)
    writer = ExportWriter(file, page.store_revision)
    leased_count = 0
    while True:
        for item in page.items:
            assert item.value is not None
            if item.lease:
                leased_count += 1
            else:
                writer.add(item.key, item.value)
        label = f"exporting: {format_count(writer.key_count, 'key')}"
        progress.show(label, writer.key_count + leased_count, total)
        if not page.token:  # The last page has no continuation token.
            break
        page = client.page(prefix, full=True, revision=revision, token=page.token)
    writer.finish()
    return ExportResult(page.store_revision, writer.key_count, leased_count)
