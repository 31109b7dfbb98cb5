"""A worker that books jobs and reports its attempts.

A job's value is its kind and its number. Booking adds 1 to the key `BOOKED` + number.
"""

import asyncio
import logging
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from dkv.client import AsyncClient, Client, Do
from dkv.recipes import AsyncJob, AsyncWorkQueue, Job, WorkQueue
from tests.system.guarantees.client_pool import WAIT_TIMEOUT_S, read_arguments, report

QUEUE = "orders"
BOOKED = "booked/"
HOUR_S = 3_600
_QUEUE_OPTIONS = {"ttl": 3.0, "max_attempts": 3, "retry_delay": 0.2}
_CONCURRENCY = 16
_WORK_S = 0.005
_POLL_INTERVAL_S = 0.2


@contextmanager
def _reported(name: str, job: Job | AsyncJob) -> Iterator[None]:
    """Report a part of an attempt that does not end the claim."""
    number = int(job.text.split()[1])
    # The clock is read first, so the claim is guaranteed until at least their sum.
    start_s = time.monotonic()
    remaining_s = job.remaining
    report("on_start", name, number, job.id, job.token, job.interrupted, start_s, remaining_s)
    try:
        yield
    finally:
        report("on_end", number, job.token, time.monotonic())


def _finish(job: Job | AsyncJob) -> Any:
    """End the attempt as the job's kind demands. For an `AsyncJob`, await the result."""
    kind, number = job.text.split()
    if kind == "poison" or (kind == "flaky" and job.attempt == 1):
        raise ValueError(kind)
    if kind == "requeued" and job.attempt == 1:
        return job.retry(delay=0)
    if kind == "postponed":
        return job.retry(delay=HOUR_S)
    return job.ack(Do.add(BOOKED + number, 1))


def _handle(name: str, job: Job) -> None:
    with _reported(name, job):
        time.sleep(_WORK_S)
    _finish(job)


async def _handle_async(name: str, job: AsyncJob) -> None:
    with _reported(name, job):
        await asyncio.sleep(_WORK_S)
    await _finish(job)


def _work(name: str, options: dict[str, Any]) -> None:
    with Client(**options) as kv:
        queue = WorkQueue(kv, QUEUE, **_QUEUE_OPTIONS)
        with queue.worker(partial(_handle, name), concurrency=_CONCURRENCY) as worker:
            while worker.running:
                time.sleep(_POLL_INTERVAL_S)


async def _work_async(name: str, options: dict[str, Any]) -> None:
    async with AsyncClient(**options) as kv:
        queue = AsyncWorkQueue(kv, QUEUE, **_QUEUE_OPTIONS)
        async with queue.worker(partial(_handle_async, name), concurrency=_CONCURRENCY) as worker:
            while worker.running:
                await asyncio.sleep(_POLL_INTERVAL_S)


def main() -> None:
    """Run a worker until the process is killed."""
    name, options, is_async = read_arguments()
    options["timeout"] = WAIT_TIMEOUT_S
    # The test treats any output as a crash, and failing jobs are expected.
    logging.getLogger("dkv").setLevel(logging.CRITICAL)
    asyncio.run(_work_async(name, options)) if is_async else _work(name, options)
    sys.exit("the worker has stopped")


if __name__ == "__main__":
    main()
