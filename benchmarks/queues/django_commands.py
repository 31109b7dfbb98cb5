"""The workers for Django's tasks, with their defaults, which include a log of each task."""

import json
import os
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from typing import Any
from urllib.parse import urlsplit

from benchmarks.queues.commands import CommandLibrary
from benchmarks.queues.dkv_command import QueueWork
from benchmarks.queues.library import create_job

_PROJECT = "benchmarks.queues.django_project"
_TASK = f"{_PROJECT}.tasks.handle"
_FILL_TABLE = """
from django.core.management import call_command
from django.db import connection
from django_tasks_db.models import DBTaskResult

call_command("migrate", verbosity=0)
connection.cursor().execute(f"TRUNCATE {DBTaskResult._meta.db_table}")
first = DBTaskResult.objects.get(id=handle.enqueue(%r).id)
names = ("args_kwargs", "task_path", "queue_name", "backend_name", "run_after")
fields = {name: getattr(first, name) for name in names}
DBTaskResult.objects.bulk_create(DBTaskResult(**fields) for _ in range(%d - 1))
connection.cursor().execute("ANALYZE")
"""


def _build_environment(**settings: object) -> dict[str, str]:
    return {
        "DJANGO_SETTINGS_MODULE": f"{_PROJECT}.settings",
        "BENCHMARK_SETTINGS": json.dumps(settings),
    }


def build_dkv_settings(**options: object) -> dict[str, str]:
    """Return the variables for a project that has dkv's backend with these options."""
    tasks = {"default": {"BACKEND": "dkv.django.Backend", "OPTIONS": options}}
    return _build_environment(INSTALLED_APPS=["dkv.django"], TASKS=tasks)


class DkvWorker(QueueWork):
    """`manage.py dkv_worker`. `keep_results` is its option, or 0."""

    def __init__(self, stack: AsyncExitStack, server: Any, keep_results: int = 0) -> None:
        super().__init__(stack, server)
        self._options = {"prefix": self._name, "keep_results": keep_results or None}
        self._name += "/default"

    def build_commands(self, processes: int) -> list[list[str]]:
        return [[sys.executable, "-m", "django", "dkv_worker", f"--processes={processes}"]]

    def build_environment(self) -> dict[str, str]:
        return super().build_environment() | build_dkv_settings(**self._options)

    def _create_job(self) -> str:
        return json.dumps({"task": _TASK, "args": [create_job()], "enqueued_at": time.time()})


class DatabaseWorker(CommandLibrary):
    """`manage.py db_worker` of django-tasks-db, once for each process."""

    async def prepare(self, backlog: int) -> None:
        script = f"from {_PROJECT}.tasks import handle\n{_FILL_TABLE % (create_job(), backlog)}"
        command = [sys.executable, "-m", "django", "shell", "--no-imports", "-c", script]
        subprocess.run(command, env=os.environ | self.build_environment(), check=True)

    def build_commands(self, processes: int) -> list[list[str]]:
        command = [sys.executable, "-m", "django", "db_worker", "--no-startup-delay"]
        return [command] * processes

    def build_environment(self) -> dict[str, str]:
        url = urlsplit(self._server)
        database = {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": url.hostname,
            "PORT": url.port,
            "USER": url.username,
            "NAME": url.path[1:],
            "CONN_MAX_AGE": None,
        }
        return _build_environment(
            INSTALLED_APPS=["django_tasks_db"],
            DATABASES={"default": database},
            TASKS={"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}},
        )
