"""Append the jobs of a source to a queue, in order, and each at most once.

Each transaction appends some jobs and advances the source's progress key, on the condition that no
other import has written to the queue meanwhile. If one has, the rest is planned again. The same
transaction records each job whose unique name is taken, so that a later import tries it again.
Deleting that record gives the job up.

The jobs keep their order, ids, due times, failures and last errors. These cases are special:

- A running job waits. Its earlier crashes count as failures, but this interruption does not.
  A request to run it again is dropped, because it runs again anyway.
- A retry that waits under a claim, instead of having a due time, is available at once.
- A dead letter keeps its attempts and reason, and belongs to its queue even under another prefix.
- A job whose id is in the queue is left out. Jobs of two clusters share an id only if they were put
  with the same unique name, at the same revision.
- A pause that has not ended is copied, unless the queue is paused, or was resumed after it began.
- Below feature level 7, delayed, unique and retried jobs are refused. The others are added, and a
  repeat at that level adds the rest.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

import msgspec

from dkv._limits import MAX_MESSAGE_BYTES, MAX_TXN_LIST_LENGTH
from dkv._pause import parse_pause
from dkv._text.advice import format_command, quote_argument
from dkv._text.escaping import escape
from dkv._unix_time import from_unix_ms
from dkv.client import AsyncClient, Code, Do, If, Invalid, Uncertain
from dkv.recipes._base import read_now_ms
from dkv.recipes._work_queue import (
    JobKeys,
    QueueKeys,
    build_append,
    explain_level,
    place_imported,
    require_level,
)
from dkv_services.admin.import_export.queue_progress import ImportHistory, Verdict, progress_prefix
from dkv_services.admin.import_export.queue_source import SourceJob, SourceQueue
from dkv_services.admin.import_export.queue_types import DoubtfulJobs, JobCounts
from dkv_services.admin.import_export.source_items import SkippedItem
from dkv_services.formatting.text import format_count

_MAX_BATCH_JOBS = MAX_TXN_LIST_LENGTH - 1  # One operation writes the progress key.
_MAX_KEYS_PER_JOB = 6  # This includes those in conditions.
_NAME_TAKEN_REASON = "a job with the same unique name is waiting, delayed or running"


class QueueImportOptions(NamedTuple):
    """What the imports of all queues share.

    Attributes:
        dry_run: Count and check the jobs without writing them.
        doubtful_jobs: The user's choice. Without one, a queue that has such jobs is skipped whole.
        origins: See `SourceQueues`.
        counts: Receives the results.
        on_skip: Receives what cannot be imported, and how many jobs that is.
        on_note: Receives what else the user should know.
        on_batch: Called whenever `counts` has changed.
    """

    dry_run: bool
    doubtful_jobs: DoubtfulJobs | None
    origins: Mapping[bytes, QueueKeys]
    counts: JobCounts
    on_skip: Callable[[SkippedItem, int], None]
    on_note: Callable[[str], None]
    on_batch: Callable[[], None]


class _SourcePause(NamedTuple):
    """What `parse_pause` needs of a key."""

    value: bytes
    author: str
    timestamp_ms: int


class _JobBatch:
    """The jobs of one transaction, and how many others it passes."""

    def __init__(self) -> None:
        self.jobs: list[SourceJob] = []
        self.size = 0
        self.known_count = 0
        self.doubtful_count = 0

    def __len__(self) -> int:
        return len(self.jobs) + self.known_count + self.doubtful_count


class QueueImporter:
    """Imports one queue.

    A later export of the same queue adds only its new jobs. They can be told from the old ones if
    the earlier export had at most 256 jobs, or if jobs were only added in between. Otherwise, those
    whose ids lie among the earlier ones are in doubt (see `DoubtfulJobs`).
    """

    def __init__(self, kv: AsyncClient, source: SourceQueue, options: QueueImportOptions) -> None:
        self._kv = kv
        self._source = source
        self._queue = source.keys
        self._options = options
        self._name = f"queue {escape(self._queue.all.removesuffix(b'/.'))}"
        self._counted = 0  # The number of jobs that the result accounts for.
        self._passed = 0  # How many of them are in the progress key.
        self._revision = 0  # The progress keys are known as of this revision.
        self._is_plain_only = False
        self._present_ids: set[bytes] = set()
        self._taken_names: set[bytes] = set()
        self._refused_ids: set[bytes] = set()  # The queue's refusals, as of `_revision`.
        self._reported_ids: set[bytes] = set()  # The jobs that this import has refused.

    async def run(self) -> None:
        """Append the jobs, and report those that cannot be imported.

        Raises:
            RequestError: A request has failed for a reason that would affect other queues too.
        """
        try:
            self._queue.check_length()
            await self._import_pause()
            await self._check_level()
            while self._source and not await self._try_import():
                pass
        except Invalid as error:
            self._skip(self._name, str(error), len(self._source) - self._counted)

    async def _import_pause(self) -> None:
        """Pause the queue as the source was, unless that would undo a later pause or resume."""
        if not (value := self._source.read_pause()):
            return
        key = self._queue.pause
        now_ms = read_now_ms(self._kv)
        pause = parse_pause(_SourcePause(value, "", now_ms))
        if not pause.is_active(from_unix_ms(now_ms)):
            return
        item = await self._kv.get(key, consistency="linearizable")
        is_later = item and from_unix_ms(item.timestamp_ms) >= pause.since
        if is_later or (item and parse_pause(item).is_active(from_unix_ms(now_ms))):
            return
        is_unchanged = If.mod_revision(key) == (item.mod_revision if item else 0)
        if self._options.dry_run or await self._kv.txn([is_unchanged], [Do.put(key, value)]):
            command = format_command("queue resume", quote_argument(self._queue.name, "NAME"))
            self._options.on_note(
                f"{self._name} arrives paused; to let its jobs run, use `{command}`"
            )

    async def _check_level(self) -> None:
        count = sum(not self._is_plain(job) for job in self._source)
        if not count:
            return
        jobs = format_count(count, "delayed, unique or retried job")
        try:
            with explain_level(f"import {jobs}"):
                await self._kv.txn([require_level(self._queue.jobs)])
        except Invalid as error:
            if error.code is not Code.UNSUPPORTED:
                raise
            self._is_plain_only = True
            self._skip(f"a part of {self._name}", f"{error}. Then run the import again", count)

    def _is_plain(self, job: JobKeys) -> bool:
        return job.lane == self._queue.jobs

    async def _try_import(self) -> bool:
        """Import the remaining jobs. Return False if another import has written in between."""
        history = await self._read_history()
        passed = history.settled_count
        self._record_passed(passed - self._passed, known=passed - self._passed)
        if self._counted >= len(self._source):
            return True
        await self._read_queue()
        if not self._options.dry_run:
            # A job that has arrived in another way must not be added once it has finished.
            for job_id in sorted(self._refused_ids & self._present_ids):
                await self._kv.delete(self._queue.refused + job_id)
        self._refuse_doubt(history)
        for batch in self._build_batches(history):
            if not await self._commit(batch, history):
                return False
        return True

    async def _read_history(self) -> ImportHistory:
        prefix = progress_prefix(self._queue)
        page = await self._kv.page(prefix, count_only=True, consistency="linearizable")
        self._revision = page.store_revision
        read = partial(self._kv.list, revision=self._revision, consistency="linearizable")
        items = [item async for item in read(prefix)]
        refused = self._queue.refused
        self._refused_ids = {item.key.removeprefix(refused) async for item in read(refused)}
        pending_ids = self._refused_ids - self._reported_ids
        return ImportHistory(self._queue, self._source, items, pending_ids)

    async def _read_queue(self) -> None:
        """Find the source's jobs that the queue has now, as when it is the source itself."""
        queue = self._queue
        absent_ids = {job.id for job in self._source}
        # One listing has one revision, so it cannot miss a job that moves between the lanes.
        async for item in self._kv.list(queue.all, keys_only=True, consistency="linearizable"):
            if job := queue.find_job(item.key):
                if job.id in absent_ids:
                    absent_ids.remove(job.id)
                    self._present_ids.add(job.id)
            elif self._options.dry_run and item.key.startswith(queue.names):
                self._taken_names.add(_strip_number(item.key))

    def _judge(self, history: ImportHistory) -> Iterator[tuple[JobKeys, Verdict]]:
        for job, verdict in history.judge_remaining():
            if not self._is_plain_only or self._is_plain(job):
                yield job, Verdict.IMPORTED if job.id in self._present_ids else verdict

    def _refuse_doubt(self, history: ImportHistory) -> None:
        if self._options.doubtful_jobs or not history.has_doubt:
            return
        if count := sum(verdict is Verdict.DOUBTFUL for _job, verdict in self._judge(history)):
            raise Invalid(
                Code.BAD_REQUEST,
                f"cannot tell whether the import of another export has already added "
                f"{count:,} of its {format_count(len(self._source), 'job')}; if both are exports "
                "of one queue, add --doubtful-jobs skip, and otherwise --doubtful-jobs add",
            )

    def _build_batches(self, history: ImportHistory) -> Iterator[_JobBatch]:
        """Yield each batch at the moment when `history.progress` ends with it."""
        skips_doubtful = self._options.doubtful_jobs is DoubtfulJobs.SKIP
        batch = _JobBatch()
        for keys, verdict in self._judge(history):
            if verdict is Verdict.IMPORTED:
                batch.known_count += 1
            elif verdict is Verdict.DOUBTFUL and skips_doubtful:
                batch.doubtful_count += 1
            else:
                job = self._source.load(keys)
                size = _MAX_KEYS_PER_JOB * len(keys.job) + len(job.value) + len(job.reason or b"")
                is_full = len(batch.jobs) == _MAX_BATCH_JOBS
                if is_full or (batch.jobs and batch.size + size > MAX_MESSAGE_BYTES):
                    yield batch
                    batch = _JobBatch()
                batch.jobs.append(job)
                batch.size += size
            history.advance(keys)
        if batch:
            yield batch

    async def _commit(self, batch: _JobBatch, history: ImportHistory) -> bool:
        if self._options.dry_run:
            were_added = [self._would_add(job.keys) for job in batch.jobs]
            await asyncio.sleep(0)  # Let Ctrl-C and the other queues through.
        else:
            is_alone = If.all(progress_prefix(self._queue)).mod_revision < self._revision + 1
            progress = Do.put(history.key, msgspec.json.encode(history.progress))
            try:
                appends = map(self._build_append, batch.jobs)
                outcome = await self._kv.txn([is_alone], [*appends, progress])
            except Uncertain, asyncio.CancelledError:
                self._options.counts.uncertain += [job.keys.job for job in batch.jobs]
                raise
            if not outcome:
                return False
            self._revision = outcome.store_revision
            were_added = list(outcome.results[:-1])
        for job, was_added in zip(batch.jobs, were_added, strict=True):
            if was_added:
                self._options.counts.added += 1
            else:
                self._reported_ids.add(job.keys.id)
                name = f"job {job.keys.id.decode()} of {self._name}"
                self._options.on_skip(SkippedItem(name, _NAME_TAKEN_REASON, _NAME_TAKEN_REASON), 1)
        self._options.counts.doubtful += batch.doubtful_count
        self._record_passed(len(batch), known=batch.known_count)
        return True

    def _build_append(self, job: SourceJob) -> Do:
        keys = place_imported(job.keys, job.crashes, self._options.origins)
        also = [Do.put(keys.reason, job.reason)] if keys.reason and job.reason else []
        refusal = self._queue.refused + keys.id
        if keys.id in self._refused_ids:
            also.append(Do.delete(refusal))
        return build_append(keys, job.value, also, otherwise=[Do.put(refusal, b"")])

    def _would_add(self, job: JobKeys) -> bool:
        if job.name is None or self._is_plain(job):
            return True
        name = _strip_number(job.name)
        is_free = name not in self._taken_names
        self._taken_names.add(name)
        return is_free

    def _record_passed(self, count: int, known: int) -> None:
        self._passed += count
        self._counted += count
        self._options.counts.known += known
        self._options.on_batch()

    def _skip(self, name: str, reason: str, count: int) -> None:
        self._counted += count
        self._options.on_skip(SkippedItem(name, reason), count)


def _strip_number(name_key: bytes) -> bytes:
    """Return what the keys of all holders of a unique name start with."""
    return name_key.rpartition(b"/")[0]
