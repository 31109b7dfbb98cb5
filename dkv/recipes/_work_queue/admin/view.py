"""`QueueView`: reads a queue as of one revision."""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from typing import Any, Self

from dkv.client import AsyncClient, Do, Invalid, Item, Page
from dkv.lowlevel import KeyRange
from dkv.recipes._base import read_now_ms
from dkv.recipes._work_queue.keys import WAITING_CLAIM, JobKeys, QueueKeys, encode_due

PAGE_KEYS = 10_000
MAX_BRANCH_OPERATIONS = 128
# With the longest keys, a request for more would be too large.
_MAX_REQUESTED_KEY_BYTES = 128 * 1024


def first_page(span: KeyRange, **options: Any) -> Do:
    """Return an operation that reads the first page of a range."""
    return Do.list(start=span.start, end=span.end, **options)


def seconds_since(unix_ms: int, now_ms: int) -> float:
    """Return the age of a time from another clock, which may be ahead."""
    return max(now_ms - unix_ms, 0) / 1_000


def parse_dead_letter_queues(
    queue: QueueKeys, configured: QueueKeys, names: Iterable[Item]
) -> list[QueueKeys]:
    """Return the default dead-letter queue, the caller's, and those that workers have recorded."""
    found = [queue.dead_letters(None), configured]
    for item in names:
        with suppress(Invalid):
            recorded = queue.dead_letters(item.value or b"")
            recorded.check_length()
            found.append(recorded)
    return list({keys.name: keys for keys in found}.values())


async def read_keys(
    kv: AsyncClient, keys: Sequence[bytes], **options: Any
) -> AsyncIterator[list[Item | None]]:
    """Read any number of keys, and yield the results of each request, in order."""
    if not keys:
        return
    count = min(MAX_BRANCH_OPERATIONS, _MAX_REQUESTED_KEY_BYTES // max(map(len, keys)))
    start = 0
    while start < len(keys):
        # Unlike a `get`, a `list` does not fail once the response is full.
        reads = [first_page(KeyRange.only(key), **options) for key in keys[start : start + count]]
        items: list[Item | None] = []
        for page in (await kv.txn(then=reads, consistency="linearizable")).results:
            if page.token and not page.items:
                break
            items.append(page.items[0] if page.items else None)
        start += len(items)
        yield items


class QueueView:
    """What it takes to tell the state of each job. Create it with `open`.

    Attributes:
        kv: The client.
        keys: The queue's keys.
        now_ms: This host's Unix time.
        due: The delayed jobs that are due by then.
        later: The other delayed jobs.
        revision: The revision of all reads.
        pause: The key of the latest pause, which may have ended.
        stuck_position: The value of `QueueKeys.stuck`, if it exists.
        dead_letter_queues: Every queue that may hold its dead letters, the default first.
        claims: All claims, by position. One without a lease shows an interruption.
        running: Those of running jobs.
        retrying: Those under which retries wait in data from before dkv 2.0.
    """

    def __init__(self, kv: AsyncClient, keys: QueueKeys) -> None:
        self.kv = kv
        self.keys = keys
        self.now_ms = read_now_ms(kv)
        boundary = keys.delayed + encode_due(self.now_ms + 1)
        self.due = KeyRange(keys.delayed, boundary)
        self.later = KeyRange(boundary, KeyRange.under(keys.delayed).end)
        self.revision = 0
        self.pause: Item | None = None
        self.stuck_position: bytes | None = None
        self.dead_letter_queues: list[QueueKeys] = []
        self.claims: dict[bytes, Item] = {}
        self.running: dict[bytes, Item] = {}
        self.retrying: dict[bytes, Item] = {}

    @classmethod
    async def open(cls, kv: AsyncClient, keys: QueueKeys, dead_letters: QueueKeys) -> Self:
        """Read the pause, the stuck job, the claims, and the names of the dead-letter queues."""
        view = cls(kv, keys)
        claims = KeyRange.under(keys.claims)
        reads = [
            Do.get(keys.pause),
            Do.get(keys.stuck),
            Do.list(keys.dead_letter_names),
            first_page(claims, full=True, limit=PAGE_KEYS),
        ]
        outcome = await kv.txn(then=reads, consistency="linearizable")
        view.revision = outcome.store_revision
        view.pause, stuck, names, first_claims = outcome.results
        view.stuck_position = stuck.value if stuck else None
        view.dead_letter_queues = parse_dead_letter_queues(keys, dead_letters, names.items)
        async for claim in view.scan(claims, first_claims, full=True, limit=PAGE_KEYS):
            position = claim.key.removeprefix(keys.claims)
            view.claims[position] = claim
            if claim.lease:
                (view.retrying if claim.value == WAITING_CLAIM else view.running)[position] = claim
        return view

    @property
    def waiting_spans(self) -> tuple[KeyRange, KeyRange, KeyRange]:
        """The keys of the jobs that are waiting unless they are claimed."""
        return KeyRange.under(self.keys.jobs), KeyRange.under(self.keys.queued), self.due

    @property
    def longest_running_first(self) -> list[bytes]:
        """The positions of the running jobs, in the order in which they have started."""
        return sorted(self.running, key=lambda position: self.running[position].mod_revision)

    async def read(self, reads: Iterable[Do]) -> tuple[Any, ...]:
        """Return the results of reads, each of which should ask for `revision`."""
        return (await self.kv.txn(then=reads, consistency="linearizable")).results

    async def read_keys(self, keys: Sequence[bytes], **options: Any) -> dict[bytes, Item]:
        """Return those of the keys that exist."""
        batches = read_keys(self.kv, keys, revision=self.revision, **options)
        return {item.key: item async for items in batches for item in items if item}

    async def scan(
        self, span: KeyRange, first: Page | None = None, **options: Any
    ) -> AsyncIterator[Item]:
        """Yield all keys of a span. `first` is its first page, if that has been read."""
        if first is not None:
            for item in first.items:
                yield item
            if not first.token:
                return
            options["token"] = first.token
        options |= {"revision": self.revision, "consistency": "linearizable"}
        async for item in self.kv.list(start=span.start, end=span.end, **options):
            yield item

    async def scan_unclaimed(
        self, span: KeyRange, limit: int, first: Page | None = None
    ) -> list[tuple[JobKeys, Item]]:
        """Return the first jobs of a span that no lease holds, without their values."""
        found: list[tuple[JobKeys, Item]] = []
        async for item in self.scan(span, first, **self.unclaimed_options(limit)):
            job = self.keys.find_job(item.key)
            assert job
            if job.position not in self.running and job.position not in self.retrying:
                found.append((job, item))
                if len(found) == limit:
                    break
        return found

    def unclaimed_options(self, limit: int) -> dict[str, Any]:
        """Return the options for a page that should suffice for `scan_unclaimed`."""
        count = min(limit + len(self.running) + len(self.retrying), PAGE_KEYS)
        return {"limit": count, "keys_only": True, "full": True, "revision": self.revision}
