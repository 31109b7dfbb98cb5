"""Retries or deletes dead letters, which may share their queue with those of other queues."""

from collections.abc import AsyncIterator, Iterable
from typing import NamedTuple

from dkv import lowlevel
from dkv.client import AsyncClient, Code, Do, If, Item, Outcome, Rejected
from dkv.lowlevel import KeyRange
from dkv.recipes._work_queue.admin.append import build_append
from dkv.recipes._work_queue.admin.bulk import JobReport, ReportBuilder, SkipCause, in_batches
from dkv.recipes._work_queue.admin.locate import locate_jobs
from dkv.recipes._work_queue.admin.view import parse_dead_letter_queues, read_keys
from dkv.recipes._work_queue.feature_level import explain_level
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys

_KEYS_PER_LETTER = 12
_PAGE_LETTERS = 1_024
# What the cluster puts before the suffix of a sequential key.
_SEQUENCE_BYTES = 20


class _Letter(NamedTuple):
    keys: JobKeys
    item: Item

    @property
    def request_bytes(self) -> int:
        return _KEYS_PER_LETTER * len(self.keys.attempts) + len(self.item.value or b"")


class Triage:
    """One call that retries or deletes dead letters.

    Args:
        kv: The client.
        queue: The queue from which the letters come.
        dead_letters: A dead-letter queue that the caller knows of.
        retries: Whether to append the letters to `queue` as they are deleted.
        running: Whether to handle even the letters that workers hold.
    """

    def __init__(
        self,
        kv: AsyncClient,
        queue: QueueKeys,
        dead_letters: QueueKeys,
        *,
        retries: bool,
        running: bool,
    ) -> None:
        self._kv = kv
        self._queue = queue
        self._configured = dead_letters
        self._retries = retries
        self._running = running
        self._report = ReportBuilder("retrying" if retries else "deleting")

    async def run(self, job_ids: Iterable[bytes] | None, until_revision: int) -> JobReport:
        """Handle the letters with these ids, or else all of this queue's up to a revision."""
        with self._report.explain_errors(), explain_level("retry a unique job"):
            if job_ids is None:
                await self._handle_all(until_revision)
            else:
                await self._handle_ids(list(dict.fromkeys(job_ids)))
        return self._report.build()

    async def _find_queues(self) -> tuple[list[QueueKeys], int]:
        """Return the dead-letter queues, and the current revision."""
        names = await self._kv.page(self._queue.dead_letter_names, consistency="linearizable")
        queues = parse_dead_letter_queues(self._queue, self._configured, names.items)
        return queues, names.store_revision

    async def _handle_all(self, until_revision: int) -> None:
        queues, revision = await self._find_queues()
        for queue in queues:
            for lane in queue.lanes:
                async for letters in self._scan(queue, lane, min(revision, until_revision)):
                    await self._handle(letters)

    async def _scan(
        self, queue: QueueKeys, lane: bytes, revision: int
    ) -> AsyncIterator[list[_Letter]]:
        """Yield this queue's letters from up to a revision. So a job that fails again stays dead.

        The pages are not read at that revision, which might be compacted meanwhile.
        """
        start, end = KeyRange.under(lane)
        while True:
            page = await self._kv.page(
                start=start,
                end=end,
                limit=_PAGE_LETTERS,
                keys_only=not self._retries,
                consistency="linearizable",
            )
            letters = []
            for item in page.items:
                if item.create_revision > revision:
                    continue
                keys = JobKeys(queue, lane, item.key[len(lane) :])
                match self._queue.owns(keys):
                    case True:
                        letters.append(_Letter(keys, item))
                    case False:
                        self._report.other_queues += 1
                    case None:
                        self._report.add(keys.id, "unmarked")
            yield letters
            if not page.token:
                return
            start = page.items[-1].key + b"\0"

    async def _handle_ids(self, job_ids: list[bytes]) -> None:
        while job_ids:
            queues, revision = await self._find_queues()
            found: dict[bytes, JobKeys] = {}
            for queue in queues:
                found |= await locate_jobs(self._kv, queue, set(job_ids) - set(found), revision)
            for job_id in job_ids:
                if job_id not in found:
                    self._report.add(job_id, "not_found")
            located = [found[job_id] for job_id in job_ids if job_id in found]
            job_ids = await self._handle_located(located)

    async def _handle_located(self, located: list[JobKeys]) -> list[bytes]:
        """Read and handle letters. Return the ids of those that have moved or gone meanwhile."""
        lost = []
        remaining = iter(located)
        job_keys = [keys.job for keys in located]
        async for items in read_keys(self._kv, job_keys, keys_only=not self._retries):
            pairs = list(zip(items, remaining, strict=False))
            lost += [keys.id for item, keys in pairs if item is None]
            lost += await self._handle([_Letter(keys, item) for item, keys in pairs if item])
        return lost

    async def _handle(self, letters: list[_Letter]) -> list[bytes]:
        """Return the ids of the letters that are no longer as they were read."""
        lost = []
        for batch in in_batches(letters, lambda letter: letter.request_bytes):
            for letter, cause in await self._send(batch):
                if cause == "not_found":
                    lost.append(letter.keys.id)
                else:
                    self._report.add(letter.keys.id, cause)
        return lost

    async def _send(self, batch: list[_Letter]) -> list[tuple[_Letter, SkipCause | None]]:
        try:
            outcome = await self._kv.txn(then=map(self._build, batch))
        except Rejected as error:
            fitting = [letter for letter in batch if not self._may_grow(letter)]
            if error.code is not Code.QUOTA_EXCEEDED or len(fitting) == len(batch):
                raise
            for letter in filter(self._may_grow, batch):
                self._report.add(letter.keys.id, "no_space")
            return await self._send(fitting) if fitting else []
        return list(zip(batch, outcome.results, strict=True))

    def _may_grow(self, letter: _Letter) -> bool:
        """Return whether a retry needs more space than it frees, unless the letter has a reason."""
        job = letter.keys.revived(self._queue)
        length = len(job.lane) + _SEQUENCE_BYTES + len(job.position_suffix)
        return job.name is not None or length > len(letter.keys.job)

    def _build(self, letter: _Letter) -> Do:
        """Return an operation whose result is why it has left the letter alone, or None."""
        keys, item = letter
        deletes = [Do.delete(key) for key in keys.in_order_of_removal()]
        then = deletes
        if self._retries:
            then = [build_append(keys.revived(self._queue), item.value or b"", deletes)]
        is_unchanged = If.mod_revision(keys.job) == item.mod_revision

        def find_cause(outcome: Outcome) -> SkipCause | None:
            if not outcome:
                return "running" if outcome.results[0] else "not_found"
            return "name_taken" if outcome.results[0] is False else None

        is_free = [] if self._running else [If.lease(keys.claim) == 0]
        operation = Do.txn([is_unchanged, *is_free], then, [Do.txn([is_unchanged])])
        return lowlevel.map_result(operation, find_cause)
