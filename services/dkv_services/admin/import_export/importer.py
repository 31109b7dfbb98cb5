"""Write the keys of a `ImportSource` to a cluster.

Inputs that cannot be imported are reported and skipped. A key with a lease is never overwritten,
and neither is the record of a schedule. An import is not atomic, but it is safe to repeat.

Keys are written in batches. Each is one transaction, with the condition that all its keys may be
written. Only if that fails does a read-only transaction find out which of them may not.

The jobs of work queues are set aside, and appended to their queues last (see `queue_importer`).
The keys of schedules replace nothing (see `schedule_source`).

A batch is sent again without the keys to skip, so a key that keeps changing cannot hold it up. A
put with `expected` would have to read the old value first, and a transaction for each key, even a
nested one, is expensive on every replica. The price is that the keys of a batch can pass the quota
together, by up to 256 KiB.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterable, Iterable, Iterator
from datetime import UTC, datetime
from typing import Any

from dkv._errors import Code
from dkv._host.files import FileError
from dkv._limits import MAX_MESSAGE_BYTES, MAX_TXN_LIST_LENGTH, MIB
from dkv._text.escaping import escape
from dkv.client import AsyncClient, Do, If, Invalid, RequestError, Uncertain
from dkv_services.admin.import_export.progress import ProgressReporter
from dkv_services.admin.import_export.queue_types import DoubtfulJobs, JobCounts
from dkv_services.admin.import_export.read_ahead import ReadAhead
from dkv_services.admin.import_export.schedule_source import find_records, judge_schedule_key
from dkv_services.admin.import_export.source import ImportSource
from dkv_services.admin.import_export.source_items import (
    KeyMapping,
    KeyValue,
    LeasedKey,
    SizeLimits,
    SkippedItem,
    SourceItem,
)
from dkv_services.formatting.text import format_count
lazy from dkv_services.admin.import_export.queue_importer import QueueImporter, QueueImportOptions
lazy from dkv_services.admin.import_export.queue_source import QueueCollector

# No member's value limit is lower, so a value that a member may reject is a batch of its own.
_MAX_BATCH_BYTES = MAX_MESSAGE_BYTES
# Each batch's timeout must cover those ahead of it. At 10 Mbit/s, a leader sends this much to four
# followers within the default timeout.
_MAX_BYTES_IN_FLIGHT = 1 * MIB
# Every input counts this much more than its size, so the limits on bytes also bound the number of
# keys: a batch has no more than any member allows in a transaction.
_OVERHEAD_BYTES = _MAX_BATCH_BYTES // MAX_TXN_LIST_LENGTH
# The batches of one queue follow each other, so only different queues can fill that window.
_MAX_CONCURRENT_QUEUES = _MAX_BYTES_IN_FLIGHT // _MAX_BATCH_BYTES
_LEASED_REASON = (
    "key already exists and is attached to a lease; to overwrite it, delete the key first"
)
_RECORD_REASON = "key is the record of a schedule; to overwrite it, delete the key first"
_EXISTS_REASON = "key already exists with a different value, and --if-absent is set"
_CHANGED_REASON = "key was changed or deleted during the import; run the import again"
_MAX_LISTED_PER_GROUP = 3


class Importer:
    """Runs one import. The attributes hold its result, even after an interruption.

    Args:
        progress: Receives progress updates, and notes about the inputs that are not imported.
        dry_run: Count and check the keys without writing them.
        if_absent: Keep the values of existing keys.
        doubtful_jobs: What to do with jobs that the import of another export may have added.

    Attributes:
        jobs: What has become of the jobs of work queues.
        put_count: The number of other keys that were imported, or would be in a dry run.
        unchanged_count: How many of those were not to be overwritten, and had the same value.
        skipped_count: The number of inputs that were skipped.
        conflict_count: How many of those `if_absent` skipped because the value differs.
        leased_count: The number of keys that were left out because their source has a lease.
        schedule_count: The number of schedules' keys that were left out, as they may be outdated.
        uncertain_keys: The keys whose writes have an unknown outcome, or were interrupted.
        error: The request error that stopped the import, if any.
        source_problem: Why the source is empty or could not be read to its end, or "".
    """

    def __init__(
        self,
        progress: ProgressReporter,
        *,
        dry_run: bool = False,
        if_absent: bool = False,
        doubtful_jobs: DoubtfulJobs | None = None,
    ) -> None:
        self.jobs = JobCounts()
        self.put_count = 0
        self.unchanged_count = 0
        self.skipped_count = 0
        self.conflict_count = 0
        self.leased_count = 0
        self.schedule_count = 0
        self.uncertain_keys: list[bytes] = []
        self.error: RequestError | None = None
        self.source_problem = ""
        self._progress = progress
        self._dry_run = dry_run
        self._if_absent = if_absent
        # Until a key turns out to exist, no batch needs to look for the records of schedules.
        self._expects_new_keys = not (dry_run or if_absent)
        self._doubtful_jobs = doubtful_jobs
        self._collector: QueueCollector | None = None
        self._set_aside_count = 0
        self._schedule_keys: set[bytes] = set()
        self._source: ImportSource | None = None
        self._skipped_by_group: Counter[str] = Counter()
        self._keys_in_flight: set[bytes] = set()
        self._bytes_in_flight = 0
        self._batch_finished = asyncio.Event()
        self._dispatcher: asyncio.Task[None]

    @property
    def written_count(self) -> int:
        """The number of keys that were written, or would be in a dry run."""
        return self.put_count - self.unchanged_count

    async def run(self, client_options: dict[str, Any], source: ImportSource) -> None:
        """Import all keys from a source. Failed writes are recorded in the attributes.

        Args:
            client_options: Keyword arguments for `AsyncClient`.
            source: The keys to write.

        Raises:
            DkvError: The cluster's limits cannot be fetched.
        """
        self._source = source
        self._progress.show("connecting", 0, None)
        async with AsyncClient(**client_options) as client:
            limits = SizeLimits.from_cluster((await client.members()).limits)
            self._progress.show("reading the input", 0, None)
            with ReadAhead(source.read(limits), _size_of, _MAX_BYTES_IN_FLIGHT) as chunks:
                await self.put_all(client, chunks)

    async def put_all(
        self, client: AsyncClient, chunks: AsyncIterable[Iterable[SourceItem]]
    ) -> None:
        """Write batches concurrently, but keep the writes of any one key in order.

        An error that would affect later keys too, such as a missing leader, stops the import.

        Args:
            client: The client to write with.
            chunks: The inputs. Those of one chunk are sent without waiting for the next.

        Raises:
            DkvError: `chunks` has raised it. A `FileError` is recorded in `source_problem` instead.
        """
        try:
            async with asyncio.TaskGroup() as tasks:
                # This is a task, so that an error can cancel it while it waits for input.
                self._dispatcher = tasks.create_task(self._dispatch(client, chunks, tasks))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        finally:
            if self._collector is not None:
                self._collector.close()
            self.uncertain_keys += self.jobs.uncertain
            for group, count in self._skipped_by_group.items():
                if count > _MAX_LISTED_PER_GROUP:
                    self._progress.note(f"skipped {count - _MAX_LISTED_PER_GROUP:,} more: {group}")

    # -- batching --------------------------------------------------------------------------------
    async def _dispatch(
        self,
        client: AsyncClient,
        chunks: AsyncIterable[Iterable[SourceItem]],
        tasks: asyncio.TaskGroup,
    ) -> None:
        try:
            async for chunk in chunks:
                for batch in _split_into_batches(await self._take_keys(chunk)):
                    await self._start_batch(client, batch, tasks)
            if self._collector:
                await self._import_queues(client, self._collector, tasks)
        except FileError as error:
            # The batches in flight must finish, so that the summary says what has been written.
            self.source_problem = str(error)
            if self._collector:
                self._progress.note("left out all jobs, because a queue needs the whole input")

    async def _start_batch(
        self, client: AsyncClient, batch: list[KeyValue], tasks: asyncio.TaskGroup
    ) -> None:
        keys = {item.key for item in batch}
        size = sum(map(_size_of, batch))
        while self._keys_in_flight and not self._has_room_for(keys, size):
            self._batch_finished.clear()
            await self._batch_finished.wait()
        self._keys_in_flight |= keys
        self._bytes_in_flight += size
        tasks.create_task(self._run_batch(client, batch, keys, size))

    async def _take_keys(self, chunk: Iterable[SourceItem]) -> list[KeyValue]:
        """Return the keys to import, and record the other inputs."""
        items = []
        now = datetime.now(UTC)
        for item in chunk:
            if isinstance(item, KeyValue):
                if self._set_aside(item):
                    self._set_aside_count += 1
                elif (verdict := judge_schedule_key(item, now)) == "outdated":
                    self.schedule_count += 1
                else:
                    items.append(item)
                    if verdict:
                        self._schedule_keys.add(item.key)
            elif isinstance(item, SkippedItem):
                self._skip(item.name, item.reason, item.group)
                # Printing is slower than reading, so a run of skipped inputs never waits for the
                # source. It would hold up the batches in flight, and Ctrl-C.
                await asyncio.sleep(0)
            elif isinstance(item, LeasedKey):
                self.leased_count += 1
            else:
                self._progress.note(item.text)
        if self._collector:
            self._show_progress()
        return items

    def _has_room_for(self, keys: set[bytes], size: int) -> bool:
        is_repeated = not self._keys_in_flight.isdisjoint(keys)
        return not is_repeated and self._bytes_in_flight + size <= _MAX_BYTES_IN_FLIGHT

    async def _run_batch(
        self, client: AsyncClient, batch: list[KeyValue], keys: set[bytes], size: int
    ) -> None:
        await self._import(client, batch)
        self._keys_in_flight -= keys
        self._bytes_in_flight -= size
        self._batch_finished.set()
        self._show_progress()

    def _show_progress(self) -> None:
        action = "checking" if self._dry_run else "importing"
        label = f"{action}: {format_count(self.put_count, 'key')}"
        left_out = self.skipped_count + self.leased_count + self.schedule_count
        done = self.put_count + left_out + self._set_aside_count
        self._progress.show(label, done, self._source.total if self._source else None)

    # -- work queues -----------------------------------------------------------------------------
    def _set_aside(self, item: KeyValue) -> bool:
        """Return whether the key is a queue's, and is not to be written as it is."""
        if b"/." not in item.key:
            return False
        if self._collector is None:
            self._collector = QueueCollector()
        return self._collector.take(item)

    async def _import_queues(
        self, client: AsyncClient, collector: QueueCollector, tasks: asyncio.TaskGroup
    ) -> None:
        found = collector.finish(self._source.mapping if self._source else KeyMapping())
        self._set_aside_count -= len(found.dead_letter_names)
        for batch in _split_into_batches(found.dead_letter_names):
            await self._start_batch(client, batch, tasks)
        # The keys that a job refers to must be there before it runs.
        while self._keys_in_flight:
            self._batch_finished.clear()
            await self._batch_finished.wait()
        total = sum(map(len, found.queues))
        skipped_before = self.skipped_count

        def show_progress() -> None:
            jobs = self.jobs
            action = "checking" if self._dry_run else "importing"
            done = jobs.added + jobs.known + jobs.doubtful + self.skipped_count - skipped_before
            self._progress.show(f"{action}: {format_count(jobs.added, 'job')}", done, total)

        options = QueueImportOptions(
            self._dry_run,
            self._doubtful_jobs,
            found.origins,
            self.jobs,
            on_skip=lambda item, count: self._skip(item.name, item.reason, item.group, count),
            on_note=self._progress.note,
            on_batch=show_progress,
        )
        queues = (QueueImporter(client, queue, options) for queue in found.queues)
        for _ in range(_MAX_CONCURRENT_QUEUES):
            tasks.create_task(self._append_jobs(queues))

    async def _append_jobs(self, queues: Iterator[QueueImporter]) -> None:
        """Import queues from an iterator that several tasks share."""
        try:
            for queue in queues:
                if self.error:
                    return
                await queue.run()
        except RequestError as error:
            self.error = self.error or error
        except FileError as error:
            self.source_problem = str(error)

    # -- writing ---------------------------------------------------------------------------------
    async def _import(self, client: AsyncClient, batch: list[KeyValue]) -> None:
        """Import distinct keys. Every further attempt has fewer of them, so this always ends."""
        try:
            if self._expects_new_keys and await self._put(client, batch, are_new=True):
                return
            self._expects_new_keys = False
            if not (batch := await self._spare_records(client, batch)):
                return
            if not self._dry_run and await self._put(client, batch, are_new=False):
                return
            writable = await self._find_writable(client, batch)
        except RequestError as error:
            await self._handle_error(client, batch, error)
            return
        if self._dry_run or not writable:
            self.put_count += len(writable)
        elif len(writable) < len(batch):
            await self._import(client, writable)
        elif len(batch) > 1:  # The key that failed its condition has changed since.
            await self._import_each(client, batch)
        else:
            self._skip(escape(batch[0].key), _CHANGED_REASON)

    async def _import_each(self, client: AsyncClient, batch: list[KeyValue]) -> None:
        await asyncio.gather(*(self._import(client, [item]) for item in batch))

    async def _put(self, client: AsyncClient, batch: list[KeyValue], *, are_new: bool) -> bool:
        """Write all keys and return True, or write none because one of them may have to be kept."""
        when = [
            If.absent(key) if are_new or self._is_kept(key) else If.lease(key) == 0
            for key, _value in batch
        ]
        try:
            outcome = await client.txn(when, [Do.put(key, value) for key, value in batch])
        except Uncertain, asyncio.CancelledError:
            self.uncertain_keys += [item.key for item in batch]
            raise
        if outcome.succeeded:
            self.put_count += len(batch)
        return outcome.succeeded

    async def _spare_records(self, client: AsyncClient, batch: list[KeyValue]) -> list[KeyValue]:
        """Skip the items that would overwrite the record of a schedule, and return the others."""
        records = await find_records(client, [key for key, _ in batch if not self._is_kept(key)])
        for key in records:
            self._skip(escape(key), _RECORD_REASON)
        return [item for item in batch if item.key not in records]

    async def _find_writable(self, client: AsyncClient, batch: list[KeyValue]) -> list[KeyValue]:
        """Return the items that may be written, and record why the others may not."""
        # This is the usual case when an import is repeated, and far cheaper than a check per key.
        if self._if_absent and await _are_all_stored(client, batch):
            self._count_unchanged(len(batch))
            return []
        checks = await client.txn(then=map(self._build_check, batch), consistency="linearizable")
        writable = []
        for item, lease_check in zip(batch, checks.results, strict=True):
            if not lease_check.succeeded:
                self._skip(escape(item.key), _LEASED_REASON)
            elif not self._is_kept(item.key) or (absence_check := lease_check.results[0]).succeeded:
                writable.append(item)
            elif absence_check.results[0].succeeded:  # The value is the same.
                self._count_unchanged(1)
            elif item.key in self._schedule_keys:
                self.schedule_count += 1
            else:
                self.conflict_count += 1
                self._skip(escape(item.key), _EXISTS_REASON)
        return writable

    def _is_kept(self, key: bytes) -> bool:
        """Return whether the key keeps its value if it exists."""
        return self._if_absent or key in self._schedule_keys

    def _count_unchanged(self, count: int) -> None:
        self.put_count += count
        self.unchanged_count += count

    def _build_check(self, item: KeyValue) -> Do:
        has_no_lease = If.lease(item.key) == 0
        if not self._is_kept(item.key):
            return Do.txn([has_no_lease])
        # The node compares the values, because the existing ones may be far larger than the batch.
        is_same = Do.txn([If.value(item.key) == item.value])
        return Do.txn([has_no_lease], [Do.txn([If.absent(item.key)], otherwise=[is_same])])

    async def _handle_error(
        self, client: AsyncClient, batch: list[KeyValue], error: RequestError
    ) -> None:
        if len(batch) > 1 and _may_be_due_to_one_key(error):
            await self._import_each(client, batch)
        elif isinstance(error, Invalid):
            self._skip(escape(batch[0].key), str(error))
        else:
            self.error = self.error or error
            self._dispatcher.cancel()

    def _skip(self, name: str, reason: str, group: str = "", count: int = 1) -> None:
        self.skipped_count += count
        if group:
            self._skipped_by_group[group] += 1
        if self._skipped_by_group[group] <= _MAX_LISTED_PER_GROUP:
            self._progress.note(f"skipped {name}: {reason}")


async def _are_all_stored(client: AsyncClient, batch: list[KeyValue]) -> bool:
    """Return whether every key already has its value, and no lease."""
    have_values = Do.txn([If.value(key) == value for key, value in batch])
    have_no_lease = Do.txn([If.lease(key) == 0 for key, _value in batch])
    outcome = await client.txn(then=[have_values, have_no_lease], consistency="linearizable")
    return all(outcome.results)


def _may_be_due_to_one_key(error: RequestError) -> bool:
    """Return whether a batch had no effect, for a reason that need not apply to all its keys."""
    is_forbidden = error.code in (Code.DENIED, Code.QUOTA_EXCEEDED) and error.applied == "no"
    return is_forbidden or isinstance(error, Invalid)


def _size_of(item: SourceItem) -> int:
    """Return how much an input counts towards the limits. A key is also in its condition."""
    if isinstance(item, KeyValue):
        return _OVERHEAD_BYTES + 2 * len(item.key) + len(item.value)
    return _OVERHEAD_BYTES


def _split_into_batches(items: Iterable[KeyValue]) -> Iterator[list[KeyValue]]:
    """Group consecutive items. A transaction cannot write a key twice, so a repeat ends a batch."""
    batch: dict[bytes, KeyValue] = {}
    batch_bytes = 0
    for item in items:
        size = _size_of(item)
        if batch and (batch_bytes + size > _MAX_BATCH_BYTES or item.key in batch):
            yield list(batch.values())
            batch = {}
            batch_bytes = 0
        batch[item.key] = item
        batch_bytes += size
    if batch:
        yield list(batch.values())
