"""Counts a queue's jobs by their state, without reading its backlog."""

from datetime import datetime

from msgspec import Struct

from dkv._limits import MAX_KEY_BYTES
from dkv._pause import Pause, parse_pause
from dkv._unix_time import from_unix_ms
from dkv.client import AsyncClient, Denied
from dkv.lowlevel import KeyRange
from dkv.recipes._base import to_bytes, to_text
from dkv.recipes._work_queue.admin.failures import SAMPLE_SIZE, parse_failures
from dkv.recipes._work_queue.admin.job_info import waiting_since_ms
from dkv.recipes._work_queue.admin.locate import locate_jobs
from dkv.recipes._work_queue.admin.view import PAGE_KEYS, QueueView, first_page, seconds_since
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys, parse_due, parse_id


class QueueStatus(Struct, frozen=True):
    """The state of a queue, as of one revision.

    Ages and durations follow the caller's clock. An interruption alone does not make a job count as
    failing, nor does a letter in a dead-letter queue that is read by its own name.

    Attributes:
        name: The queue's name.
        waiting: The number of jobs that only lack a worker, including due and interrupted ones.
        running: The number of jobs that workers hold.
        delayed: The number of jobs and retries that are not yet due.
        dead: The number of dead letters, without those that are marked as another queue's in a
            custom dead-letter queue.
        oldest_age: Seconds for which the first waiting job has waited, or None if there is none.
            They count from its due time or its last failure, if it has one. A task of Django that
            its workers cannot load has waited all along, even while it is delayed.
        pause: The pause that is in effect, if any.
        resumed_at: When the latest pause has ended, if that is known.
        exists: Whether the queue has a job, a dead letter, a pause, or a worker that waits for
            jobs. If not, it cannot be told from a misspelled name.
        dead_letter_queues: The names of the queues in which its dead letters were counted.
        unreadable: The names of further dead-letter queues, which this client may not read.
        stuck_job: The id of the latest job that a worker could not move to the dead-letter queue,
            until it has moved, finished or been cancelled. Otherwise it is None.
        store_revision: The revision at which the jobs were counted.
        failing: How many of the waiting, running and delayed jobs have an error on record.
        longest_running: Seconds for which the first running job has run, or None if there is none.
        longest_running_job: That job's id, or None.
        longest_running_host: The host name and process id of its worker, or None.
    """

    name: str
    waiting: int
    running: int
    delayed: int
    dead: int
    oldest_age: float | None
    pause: Pause | None
    resumed_at: datetime | None
    exists: bool
    dead_letter_queues: tuple[str, ...]
    unreadable: tuple[str, ...]
    stuck_job: str | None
    store_revision: int
    failing: int
    longest_running: float | None
    longest_running_job: str | None
    longest_running_host: str | None


async def read_status(kv: AsyncClient, keys: QueueKeys, dead_letters: QueueKeys) -> QueueStatus:
    """Read a queue's status. `dead_letters` is a dead-letter queue that the caller knows of."""
    view = await QueueView.open(kv, keys, dead_letters)
    default, *custom = view.dead_letter_queues
    groups = [
        view.waiting_spans,
        [view.later],
        [KeyRange.under(lane) for lane in default.lanes],
        [KeyRange.under(keys.reasons)],
    ]
    locks = [KeyRange.under(lock + b"/") for lock in keys.worker_folders]
    results = iter(
        await view.read(
            [
                first_page(span, count_only=True, revision=view.revision)
                for each in groups
                for span in each
            ]
            + [first_page(span, **view.unclaimed_options(1)) for span in view.waiting_spans]
            + [first_page(span, keys_only=True, revision=view.revision) for span in locks]
        )
    )
    ready, later, dead, reasons = [sum(next(results).count for _span in each) for each in groups]
    starts_ms = [
        waiting_since_ms(job, item)
        for span in view.waiting_spans
        for job, item in await view.scan_unclaimed(span, 1, next(results))
    ]
    # A copy of an idle worker's key has no lease, and stays for good.
    idle = any(page.token or any(item.lease for item in page.items) for page in results)
    # A worker whose clock is ahead of this host's may be running a job that is not due here.
    early = sum((parse_due(position) or 0) > view.now_ms for position in view.running)
    # A claim outlives a job that is deleted by hand.
    waiting = max(ready - (len(view.running) - early) - len(view.retrying), len(starts_ms))
    # Like a claim, a reason outlives a job that is deleted by hand.
    failing, postponed_since_ms = await _sample_reasons(view, min(reasons, ready + later))
    starts_ms += postponed_since_ms
    unreadable = []
    for queue in custom:
        try:
            dead += await _count_letters(view, queue)
        except Denied:
            unreadable.append(queue.name)
    pause, resumed_at = _split_pause(view)
    position = next(iter(view.longest_running_first), b"")
    claim = view.running.get(position)
    return QueueStatus(
        name=keys.name,
        waiting=waiting,
        running=len(view.running),
        delayed=max(later - early, 0) + len(view.retrying),
        dead=dead,
        oldest_age=seconds_since(min(starts_ms), view.now_ms) if starts_ms else None,
        pause=pause,
        resumed_at=resumed_at,
        exists=any((ready, later, dead, idle, view.running, pause, unreadable)),
        dead_letter_queues=tuple(
            queue.name for queue in view.dead_letter_queues if queue.name not in unreadable
        ),
        unreadable=tuple(unreadable),
        store_revision=view.revision,
        stuck_job=await _find_stuck_job(view),
        failing=failing,
        longest_running=seconds_since(claim.timestamp_ms, view.now_ms) if claim else None,
        longest_running_job=to_text(parse_id(position)) if claim else None,
        longest_running_host=to_text(claim.value or b"") if claim else None,
    )


async def _sample_reasons(view: QueueView, count: int) -> tuple[int, list[int]]:
    """Return how many of `count` reasons are of failing jobs, and since when postponed ones wait.

    Only the first reasons are read. If one is a letter's, the others are taken for letters' too.
    """
    if not count:
        return 0, []
    span = KeyRange.under(view.keys.reasons)
    (page,) = await view.read(
        [first_page(span, limit=SAMPLE_SIZE, full=True, revision=view.revision)]
    )
    failures = parse_failures(view.keys, page)
    if len(failures) < len(page.items):
        count = min(count, len(failures))
    running = {to_text(parse_id(position)) for position in view.running}
    postponed = {
        to_bytes(each.job_id): each.reason.time_ms
        for each in failures
        if each.reason.time_ms and each.job_id not in running
    }
    if not postponed:
        return count, []
    # The reason of a job that was deleted by hand would grow old for ever.
    located = await locate_jobs(view.kv, view.keys, postponed, view.revision)
    return count, [postponed[job_id] for job_id in located]


async def _count_letters(view: QueueView, queue: QueueKeys) -> int:
    """Count the letters in a custom dead-letter queue. Only their keys tell whose they are."""
    count = 0
    for lane in queue.lanes:
        async for item in view.scan(KeyRange.under(lane), keys_only=True, limit=PAGE_KEYS):
            letter = JobKeys(queue, lane, item.key[len(lane) :])
            count += view.keys.owns(letter) is not False
    return count


async def _find_stuck_job(view: QueueView) -> str | None:
    """Return the id of the job that is recorded as stuck, unless it has moved on or is gone."""
    if not view.stuck_position:
        return None
    job = JobKeys(view.keys, view.keys.delayed, view.stuck_position)
    if len(job.job) < MAX_KEY_BYTES and await view.read_keys([job.job], keys_only=True):
        return to_text(job.id)
    return None


def _split_pause(view: QueueView) -> tuple[Pause | None, datetime | None]:
    """Return the pause if it is in effect, or else the time at which it has ended."""
    if view.pause is None:
        return None, None
    pause = parse_pause(view.pause)
    if pause.until is None or pause.is_active(from_unix_ms(view.now_ms)):
        return pause, None
    return None, max(pause.until, from_unix_ms(view.pause.timestamp_ms))  # See pause.py.
