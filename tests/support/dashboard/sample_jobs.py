"""Queues and schedules for the Work view to show."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta

from dkv._schedule_record import Record, RunAttempt, encode_record
from dkv.client import Client
from dkv.recipes import ScheduleControl, WorkQueue

JOB_VALUE = "a secret value"


def encode_schedule(error: str | None = None, host: str = "web-1 (pid 7)") -> bytes:
    """Return the record of a daily schedule whose last run has succeeded, or has raised `error`."""
    due = datetime.now(UTC) - timedelta(hours=3)
    last = RunAttempt(due, 1, host, 1, "failed" if error else "succeeded", due, due, error)
    return encode_record(Record("0 4 * * * (UTC)", due, due + timedelta(days=1), last))


def add_dead_letter(kv: Client, name: str | bytes, dead_letter_queue: str | None = None) -> str:
    """Let a job of an empty queue fail with a `TimeoutError`, and return its id."""
    queue = WorkQueue(kv, name, max_attempts=1, dead_letter_queue=dead_letter_queue)
    job_id = queue.put(JOB_VALUE)
    job = queue.claim()
    assert job
    with suppress(TimeoutError), job:
        raise TimeoutError(JOB_VALUE)
    return job_id


def add_failing_job(kv: Client, name: str) -> str:
    """Let a job of a queue without waiting ones fail once, and return its id."""
    queue = WorkQueue(kv, name, retry_delay=600, max_retry_delay=600)
    job_id = queue.put(JOB_VALUE)
    job = queue.claim()
    assert job
    with suppress(OSError), job:
        raise ConnectionRefusedError(JOB_VALUE)
    return job_id


def create_sample_jobs(kv: Client) -> None:
    """Create queues and schedules in each state. One job runs until the client is closed."""
    add_dead_letter(kv, "emails")
    for name, delays in (("emails", (0, 0, 0, 0, 3_600, 7_200)), ("media/thumbnails", (0, 0))):
        for delay in delays:
            WorkQueue(kv, name).put(JOB_VALUE, delay=delay)
    WorkQueue(kv, "emails").claim()
    WorkQueue(kv, "media/thumbnails").pause(3_600)
    kv.put("cron/cleanup", encode_schedule())
    kv.put("cron/invoices", encode_schedule())
    kv.put("cron/report", encode_schedule("ConnectionError"))
    ScheduleControl(kv, "cron/invoices").pause(43_200)
