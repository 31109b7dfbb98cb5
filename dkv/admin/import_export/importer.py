"""Import keys from a directory or a file of JSON lines.

Inputs that cannot be imported are reported and skipped. A key with a lease is never overwritten.
An import is not atomic, but it is safe to repeat.
"""

import asyncio
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from dkv.admin.import_export.directory_source import read_directory
from dkv.admin.import_export.export_format import (
    ExportProblem,
    KeyValue,
    SizeLimits,
    SkippedItem,
    read_lines,
)
from dkv.admin.import_export.progress import ProgressReporter
from dkv.client import AsyncClient, ConditionFailed, Do, If, Invalid, RequestError, Uncertain
from dkv.formatting.text import escape, format_count
from dkv.host.files import open_input
from dkv.limits import RequestLimits

MAX_CONCURRENT_PUTS = 64
# Each put's timeout must cover those ahead of it, so together they are no more than one request.
_MAX_BYTES_IN_FLIGHT = RequestLimits().request_bytes_max
_LEASED_REASON = (
    "key already exists and is attached to a lease; to overwrite it, delete the key first"
)
_EXISTS_REASON = "key already exists with a different value, and --if-absent is set"


class Importer:
    """Runs one import. The attributes hold its result, even after an interruption.

    Args:
        progress: Receives progress updates, and a note for each skipped input.
        prefix: Prepended to every key.
        dry_run: Count and check the keys without writing them.
        if_absent: Keep the values of existing keys.

    Attributes:
        put_count: The number of keys that were imported, or would be in a dry run.
        unchanged_count: How many of those `if_absent` found to have the same value already.
        skipped_count: The number of inputs that were skipped.
        conflict_count: How many of those `if_absent` skipped because the value differs.
        in_flight: The puts in progress, by key.
        uncertain_keys: The keys whose puts have an unknown outcome.
        error: The request error that stopped the import, if any.
        source_problem: Why the source is empty or could not be read to its end, or "".
    """

    def __init__(
        self,
        progress: ProgressReporter,
        *,
        prefix: bytes = b"",
        dry_run: bool = False,
        if_absent: bool = False,
    ) -> None:
        self.put_count = 0
        self.unchanged_count = 0
        self.skipped_count = 0
        self.conflict_count = 0
        self.in_flight: dict[bytes, asyncio.Task[None]] = {}
        self.uncertain_keys: list[bytes] = []
        self.error: RequestError | None = None
        self.source_problem = ""
        self._progress = progress
        self._prefix = prefix
        self._dry_run = dry_run
        self._if_absent = if_absent
        self._total_keys: int | None = None
        self._bytes_in_flight = 0

    @property
    def written_count(self) -> int:
        """The number of keys that were written, or would be in a dry run."""
        return self.put_count - self.unchanged_count

    async def run(self, client_options: dict[str, Any], source: Path) -> None:
        """Import all keys from a source. Failed puts are recorded in the attributes.

        Args:
            client_options: Keyword arguments for `AsyncClient`.
            source: A directory, a file of JSON lines, or `-` for standard input.

        Raises:
            DkvError: The source cannot be read, or the cluster's limits cannot be fetched.
        """
        async with AsyncClient(**client_options) as client:
            cluster_limits = (await client.members()).limits
            limits = SizeLimits(cluster_limits["key_bytes_max"], cluster_limits["value_bytes_max"])
            if source.is_dir():
                await self._import_directory(client, source, limits)
            else:
                await self._import_file(client, source, limits)

    async def put_all(
        self, client: AsyncClient, items: Iterable[KeyValue | SkippedItem | ExportProblem]
    ) -> None:
        """Put items concurrently, but keep the puts of any one key in order.

        An error that would affect later puts too, such as a missing leader, stops the import.
        """
        for item in items:
            if isinstance(item, SkippedItem):
                self._skip(item.name, item.reason)
                continue
            if isinstance(item, ExportProblem):
                self.source_problem = item.reason
                break
            while self.in_flight and not self._has_room_for(item):
                await asyncio.wait(self.in_flight.values(), return_when=asyncio.FIRST_COMPLETED)
            if self.error:
                break
            self._bytes_in_flight += len(item.value)
            self.in_flight[item.key] = asyncio.create_task(self._put(client, item))
            # Let the task send its request now, because reading the next item may block.
            await asyncio.sleep(0)
        if self.in_flight:
            await asyncio.wait(self.in_flight.values())

    def _has_room_for(self, item: KeyValue) -> bool:
        return (
            len(self.in_flight) < MAX_CONCURRENT_PUTS
            and self._bytes_in_flight + len(item.value) <= _MAX_BYTES_IN_FLIGHT
            and item.key not in self.in_flight
        )

    async def _import_directory(self, client: AsyncClient, path: Path, limits: SizeLimits) -> None:
        self._total_keys = sum(len(files) for _, _, files in os.walk(path))
        if not self._total_keys:
            self.source_problem = "the directory contains no files"
        await self.put_all(client, read_directory(path, self._prefix, limits))

    async def _import_file(self, client: AsyncClient, path: Path, limits: SizeLimits) -> None:
        with open_input(path) as file:
            if file.seekable():
                # Verify the whole file first, so that a truncated export writes nothing.
                start = file.tell()
                self._total_keys = 0
                for item in read_lines(file, b"", limits):
                    if isinstance(item, ExportProblem):
                        self.source_problem = item.reason
                        return
                    self._total_keys += 1
                file.seek(start)
            await self.put_all(client, read_lines(file, self._prefix, limits))

    async def _put(self, client: AsyncClient, item: KeyValue) -> None:
        try:
            if reason := await self._try_put(client, item):
                self._skip(escape(item.key), reason)
            else:
                self.put_count += 1
                if self.put_count % MAX_CONCURRENT_PUTS == 0:
                    label = f"importing: {format_count(self.put_count, 'key')}"
                    self._progress.show(label, self.put_count, self._total_keys)
        except Invalid as error:
            self._skip(escape(item.key), str(error))
        except RequestError as error:
            if isinstance(error, Uncertain):
                self.uncertain_keys.append(item.key)
            self.error = self.error or error
        del self.in_flight[item.key]
        self._bytes_in_flight -= len(item.value)

    async def _try_put(self, client: AsyncClient, item: KeyValue) -> str:
        """Write the key and return "", or return the reason for skipping it."""
        if not self._dry_run:
            # Most keys are new, and a conditional put is cheaper than a transaction.
            with suppress(ConditionFailed):
                await client.put(item.key, item.value, expected=0)  # Only if the key is absent.
                return ""
            if not self._if_absent:
                outcome = await client.txn(
                    [If.lease(item.key) == 0], [Do.put(item.key, item.value)]
                )
                return "" if outcome.succeeded else _LEASED_REASON
        existing = await client.get(item.key, consistency="linearizable")
        if existing is None:
            return (
                "" if self._dry_run else "key was deleted during the import; run the import again"
            )
        if existing.lease:
            return _LEASED_REASON
        if self._if_absent:
            if existing.value != item.value:
                self.conflict_count += 1
                return _EXISTS_REASON
            self.unchanged_count += 1
        return ""

    def _skip(self, name: str, reason: str) -> None:
        self.skipped_count += 1
        self._progress.note(f"skipped {name}: {reason}")
