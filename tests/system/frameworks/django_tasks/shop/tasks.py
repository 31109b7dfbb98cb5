"""The tasks. They and the signals' receivers append their events to the file SHOP_EVENTS."""

import json
import os
import re
import sys
import time
from pathlib import Path

from asgiref.sync import sync_to_async
from django.db import connection
from django.dispatch import receiver
from django.tasks import task
from django.tasks.signals import task_finished, task_started

_leaked = []


class Declined(Exception):
    pass


def record(*event: object) -> None:
    if path := os.environ.get("SHOP_EVENTS"):
        with open(path, "a") as events:
            print(json.dumps(event), file=events)


@receiver(task_started)
def on_started(sender, task_result, **_options):
    record("started", task_result.id, task_result.status, task_result.attempts, sender.__name__)


@receiver(task_finished)
def on_finished(task_result, **_options):
    errors = [error.exception_class.__name__ for error in task_result.errors]
    record("finished", task_result.id, task_result.status, task_result.attempts, errors)
    if task_result.args == ["upset the receiver"]:
        raise RuntimeError("the receiver is upset")
    if task_result.args == ["crash the receiver"]:
        os.abort()


def not_a_task():
    record("called")


@task
def echo(value=None):
    return value


@task(queue_name="reports", takes_context=True)
async def describe(context, *args, **kwargs):
    result = context.task_result
    return [result.id, context.attempt, result.task.queue_name, args, kwargs]


@task
def decline(message):
    raise Declined(message.upper())


@task
def leave():
    sys.exit(3)


@task(max_attempts=3, takes_context=True)
def succeed_at(context, attempt):
    return 1 / (context.attempt >= attempt)


@task(max_attempts=3)
def make(kind):
    return {"large": "x" * 2**21, "object": object()}[kind]


@task
def generate():
    yield


@task
def forget_to_await():
    return query_async.func()


@task(time_limit=None)
def wait_for(path):
    while not Path(path).exists():
        time.sleep(0.02)


@task(time_limit=1)
def hang():
    time.sleep(1_000)


@task(time_limit=1, max_attempts=2)
def keep_the_lock():
    re.match(r"(a+)+$", "a" * 100 + "b")


@task
def abort():
    os.abort()


@task
def leak(megabytes):
    _leaked.append(b"x" * megabytes * 2**20)
    return os.getpid()


@task
def sleep(seconds):
    time.sleep(seconds)


@task
def fan_out():
    return echo.enqueue("from a task").id


@task
def query(statement="SELECT pg_backend_pid()"):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return [cursor.fetchone()[0], len(connection.queries_log)]


@task
async def query_async():
    return await sync_to_async(query.func)()
