"""A function that runs on a schedule, on one of several replicas.

    async with AsyncScheduledTask(kv, "schedules/invoices", send_invoices, cron="0 2 * * *"):
        await serve()

The key `NAME` records the last run. Each replica sleeps until the next one is due, and then tries
the lock `NAME/.running`. Its holder claims the run in the record, calls the function, and records
the outcome. The others wait until the lock is free. If the record then still has a claim, its
replica has died.

Operators write pauses and requests for a run under `NAME/.control/`. A replica reads them with the
record, and its claim fails if they have changed since.

    schedule     when runs are due
    keys         the names of the keys below `NAME/`
    record       reading and writing the record
    planner      what a record, its controls and the time call for, without I/O
    task         the loop that follows the plan, and calls the function
    task_log     that loop's messages and warnings
    changes      the watch that wakes that loop
    slots        taking turns with the other tasks of a process, for the Celery scheduler
    status       a task's state, as operators see it
    check        what is wrong with that state
    control      checking, pausing and triggering a task; blocking_control is generated from it
    blocking     the classes for `Client`
    entry_list   which tasks an application has, for the Celery scheduler

Besides the public classes, the services and the CLI use only the names below.
"""

from dkv.recipes._scheduled_task.check import DEFAULT_MAX_OVERDUE_S
from dkv.recipes._scheduled_task.check import find_problems as find_schedule_problems
from dkv.recipes._scheduled_task.status import build_status_read, parse_statuses

__all__ = ["DEFAULT_MAX_OVERDUE_S", "build_status_read", "find_schedule_problems", "parse_statuses"]
