"""Lists the first jobs of a queue, or its dead letters."""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import islice
from typing import Literal, NamedTuple

from msgspec.structs import replace

from dkv.client import AsyncClient, Code, Invalid, Item
from dkv.lowlevel import KeyRange
from dkv.recipes._checks import check_count
from dkv.recipes._work_queue.admin.job_info import (
    JobInfo,
    JobState,
    describe_job,
    describe_letter,
    waiting_since_ms,
)
from dkv.recipes._work_queue.admin.locate import locate_jobs
from dkv.recipes._work_queue.admin.view import PAGE_KEYS, QueueView, first_page
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys

JobSelection = JobState | Literal["failing"]
_DEFAULT_STATES: tuple[JobState, ...] = ("running", "waiting", "delayed")
_TAIL_KEYS = 500
_SEARCH_WIDTH = 16


class _Found(NamedTuple):
    """A job, and the key of its value, with metadata only.

    Without `item`, the job was found by its claim, which does not tell its lane.
    """

    job: JobKeys
    item: Item | None = None

    @property
    def value_keys(self) -> list[bytes]:
        """The keys of which one holds its value."""
        job = self.job
        return [job.job] if self.item else [lane + job.position for lane in job.queue.lanes]


async def list_jobs(
    kv: AsyncClient,
    keys: QueueKeys,
    dead_letters: QueueKeys,
    state: JobSelection | None,
    limit: int,
    *,
    values: bool,
) -> list[JobInfo]:
    """List up to `limit` jobs in a state. None stands for all states except "dead"."""
    check_count("limit", limit)
    if state is not None and state not in tuple(_FINDERS):
        choices = ", ".join(map(repr, _FINDERS))
        raise Invalid(Code.BAD_REQUEST, f"`state` is {state!r}; pass one of {choices}, or None")
    view = await QueueView.open(kv, keys, dead_letters)
    found: list[_Found] = []
    for name in (state,) if state else _DEFAULT_STATES:
        if len(found) < limit:
            found += await _FINDERS[name](view, limit - len(found))
    wanted = [each.job.reason for each in found if each.job.reason]
    if values:
        wanted += [key for each in found for key in each.value_keys]
    items = await view.read_keys(wanted)
    return [_describe(view, each, items) for each in found]


def _describe(view: QueueView, found: _Found, items: dict[bytes, Item]) -> JobInfo:
    """Describe a job. `items` has its reason, if there is one, and its value, if that is wanted."""
    job, item = found
    reason = items.get(job.reason or b"")
    if item and job.queue is not view.keys:
        info = describe_letter(view.keys, job, item, reason)
    else:
        info = describe_job(job, item, view.claims.get(job.position), reason, view.now_ms)
    value = next((items[key].value for key in found.value_keys if key in items), None)
    return replace(info, value=value)


async def _find_running(view: QueueView, limit: int) -> list[_Found]:
    return [_from_claim(view, position) for position in view.longest_running_first[:limit]]


async def _find_waiting(view: QueueView, limit: int) -> list[_Found]:
    jobs = [pair for span in view.waiting_spans for pair in await view.scan_unclaimed(span, limit)]
    jobs.sort(key=lambda pair: (waiting_since_ms(*pair), pair[0].position))
    return [_Found(*pair) for pair in jobs[:limit]]


async def _find_delayed(view: QueueView, limit: int) -> list[_Found]:
    found = [_from_claim(view, position) for position in islice(view.retrying, limit)]
    found += [_Found(*pair) for pair in await view.scan_unclaimed(view.later, limit)]
    return found[:limit]


async def _find_failing(view: QueueView, limit: int) -> list[_Found]:
    """Find the jobs that have a reason, in the order of their ids."""
    prefix = view.keys.reasons
    start, end = KeyRange.under(prefix)
    jobs: list[JobKeys] = []
    # A reason outlives a job that is deleted by hand, so one page may not suffice.
    while len(jobs) < limit:
        count = min(limit, PAGE_KEYS)
        read = first_page(KeyRange(start, end), keys_only=True, limit=count, revision=view.revision)
        (page,) = await view.read([read])
        job_ids = [item.key.removeprefix(prefix) for item in page.items]
        located = await locate_jobs(view.kv, view.keys, job_ids, view.revision)
        jobs += [located[job_id] for job_id in job_ids if job_id in located]
        if not page.token or not page.items:
            break
        start = page.items[-1].key + b"\0"
    del jobs[limit:]
    items = await view.read_keys([job.job for job in jobs], keys_only=True, full=True)
    return [_Found(job, items[job.job]) for job in jobs]


async def _find_dead(view: QueueView, limit: int) -> list[_Found]:
    """Find the latest dead letters, and put the newest first."""
    letters = [
        letter
        for queue in view.dead_letter_queues
        for lane in queue.lanes
        for letter in await _find_last_letters(view, queue, lane, limit)
    ]
    items = await view.read_keys([letter.job for letter in letters], keys_only=True, full=True)
    letters.sort(key=lambda letter: (items[letter.job].mod_revision, letter.position), reverse=True)
    return [_Found(letter, items[letter.job]) for letter in letters[:limit]]


async def _find_last_letters(
    view: QueueView, queue: QueueKeys, lane: bytes, limit: int
) -> list[JobKeys]:
    """Return the last letters of a lane that are not another queue's."""
    span = KeyRange.under(lane)
    letters: list[JobKeys] = []
    while len(letters) < limit:
        start = await _skip_to_tail(view, span, lane)
        tail: deque[JobKeys] = deque(maxlen=min(limit - len(letters), 2**31 - 1))
        async for item in view.scan(KeyRange(start, span.end), keys_only=True, limit=PAGE_KEYS):
            letter = JobKeys(queue, lane, item.key[len(lane) :])
            if view.keys.owns(letter) is not False:
                tail.append(letter)
        letters[:0] = tail
        if start == span.start:
            break
        span = KeyRange(span.start, start)
    return letters


async def _skip_to_tail(view: QueueView, span: KeyRange, lane: bytes) -> bytes:
    """Return a key from which a span has not many more than `_TAIL_KEYS` keys, if it can.

    Keys can be listed only forwards. But positions start with a revision, and counting is cheap.
    """
    start = span.start
    low, high = 0, view.revision + 1
    with suppress(ValueError):
        high = int(span.end.removeprefix(lane), 16)
    (page,) = await view.read([first_page(span, count_only=True, revision=view.revision)])
    count = page.count
    while count > 2 * _TAIL_KEYS and high - low > 1:
        steps = range(low, high, -(-(high - low) // _SEARCH_WIDTH))[1:]
        tails = [KeyRange(b"%b%016x" % (lane, step), span.end) for step in steps]
        pages = await view.read(
            first_page(each, count_only=True, revision=view.revision) for each in tails
        )
        for step, tail, page in zip(steps, tails, pages, strict=True):
            if page.count < _TAIL_KEYS:
                high = step
                break
            low, start, count = step, tail.start, page.count
    return start


def _from_claim(view: QueueView, position: bytes) -> _Found:
    return _Found(JobKeys(view.keys, view.keys.jobs, position))


_FINDERS: dict[JobSelection, Callable[[QueueView, int], Awaitable[list[_Found]]]] = {
    "running": _find_running,
    "waiting": _find_waiting,
    "delayed": _find_delayed,
    "dead": _find_dead,
    "failing": _find_failing,
}
