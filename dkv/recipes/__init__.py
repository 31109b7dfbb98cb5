"""Common coordination patterns. Only the names that this module exports are public.

Example::

    from dkv import Client
    from dkv.recipes import Cache

    with Client() as kv, Cache(kv, "config/") as config:
        print(config["web"])

Each recipe is implemented once, as a class `AsyncX` that takes an `AsyncClient`. The class `X`
takes a `Client`, and runs `AsyncX` on that client's background thread. Recipes log to the logger
`dkv.recipes`. docs/recipes.md has the main rules that they share, and the rarer cases follow.

**Functions that do not run.** A function that contains `yield`, or returns a coroutine that nobody
awaits, fails with `TypeError`. A generator function is not recognized behind a lambda, or behind a
decorator without `functools.wraps`.

**A shortage of threads**, as at a container's limit, makes a blocking cache, discovery or worker
wait and log that. The cache becomes stale, and the worker keeps its claimed jobs. The call of a
scheduled task or a leader task fails, and so does a cache's `start()` without `wait=False`. No
recipe waits for the client's own background thread, or while the interpreter shuts down.

**Cleanups.** A blocking recipe logs your function's error, and frees it or its result, on the
function's own thread. So the `finally` block of a half-read generator runs there, after `stopping`
is set, and before the job is retried or the lock released. Your own reference cycles, and the
values that a cache has replaced, may be freed on any thread.

**Errors that are not an Exception**, such as `gevent.Timeout`, `pytest.fail` and the panic of a
Rust extension. A blocking recipe logs and counts them all like an `Exception`, except a scheduled
function's `sys.exit()` or `sys.exit(0)`. `Job` describes your own `with job:` block, in which
`GreenletExit` and trio's `Cancelled` count as cancellations. In an asyncio worker or task:

- `KeyboardInterrupt` or `SystemExit`, also inside a group, is raised by itself, and stops the event
  loop. So an exception with which a signal handler ends the program must derive from one of them.
- `asyncio.CancelledError` ends the call as cancelled. If a worker has not cancelled it, the job has
  failed.
- `GeneratorExit` ends the call, and is not a failure.
- Anything else is a failure, even another library's cancellation or a group of cancellations.

The first rule also applies to an asyncio cache's `decode` and callbacks, and to an asyncio
`on_lost`. Their other errors are handled like an `Exception`, and appear in a cache's `errors` and
`on_error` as the `__cause__` of a `RuntimeError`.
"""

from dkv._pause import Pause
from dkv._schedule_record import RunAttempt
from dkv.recipes._cache import AsyncCache, Cache
from dkv.recipes._discovery import AsyncDiscovery, Discovery
from dkv.recipes._leader_task import AsyncLeadership, AsyncLeaderTask, Leadership, LeaderTask
from dkv.recipes._read_write_lock import AsyncReadWriteLock, ReadWriteLock
from dkv.recipes._registration import AsyncRegistration, Registration
from dkv.recipes._scheduled_task.blocking import ScheduleControl, ScheduledRun, ScheduledTask
from dkv.recipes._scheduled_task.check import ScheduleHealth, ScheduleProblem
from dkv.recipes._scheduled_task.control import (
    AsyncScheduleControl,
    RunNotStarted,
    ScheduleNotFound,
    TriggeredRun,
)
from dkv.recipes._scheduled_task.status import ScheduleStatus
from dkv.recipes._scheduled_task.task import AsyncScheduledRun, AsyncScheduledTask
from dkv.recipes._semaphore import AsyncSemaphore, Semaphore
from dkv.recipes._snapshot import CacheChange, CacheSnapshot, DecodeFailed
from dkv.recipes._work_queue.admin.bulk import JobReport
from dkv.recipes._work_queue.admin.check import QueueHealth, QueueProblem
from dkv.recipes._work_queue.admin.job_info import JobInfo
from dkv.recipes._work_queue.admin.methods import QueueNotFound
from dkv.recipes._work_queue.admin.status import QueueStatus
from dkv.recipes._work_queue.blocking import WorkQueue
from dkv.recipes._work_queue.producer import JobId
from dkv.recipes._work_queue.queue import AsyncWorkQueue
from dkv.recipes._work_queue.worker.job import AsyncJob
from dkv.recipes._work_queue.worker.threads import Job, Worker
from dkv.recipes._work_queue.worker.worker import AsyncWorker

__all__ = [
    "AsyncCache",
    "AsyncDiscovery",
    "AsyncJob",
    "AsyncLeaderTask",
    "AsyncLeadership",
    "AsyncReadWriteLock",
    "AsyncRegistration",
    "AsyncScheduleControl",
    "AsyncScheduledRun",
    "AsyncScheduledTask",
    "AsyncSemaphore",
    "AsyncWorkQueue",
    "AsyncWorker",
    "Cache",
    "CacheChange",
    "CacheSnapshot",
    "DecodeFailed",
    "Discovery",
    "Job",
    "JobId",
    "JobInfo",
    "JobReport",
    "LeaderTask",
    "Leadership",
    "Pause",
    "QueueHealth",
    "QueueNotFound",
    "QueueProblem",
    "QueueStatus",
    "ReadWriteLock",
    "Registration",
    "RunAttempt",
    "RunNotStarted",
    "ScheduleControl",
    "ScheduleHealth",
    "ScheduleNotFound",
    "ScheduleProblem",
    "ScheduleStatus",
    "ScheduledRun",
    "ScheduledTask",
    "Semaphore",
    "TriggeredRun",
    "WorkQueue",
    "Worker",
]
