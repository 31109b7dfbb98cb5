"""A process with Django, which runs one statement at a time."""

import subprocess
import sys

from benchmarks.breadth import inputs
from benchmarks.breadth.scene import DkvScene
from benchmarks.harness import machine
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.queues.django_commands import build_dkv_settings
from benchmarks.queues.handlers import REPORTS_VARIABLE
from dkv.recipes import WorkQueue
from tests.support.waiting import wait_until

_SHELL = """
import sys
from benchmarks.queues.django_project.tasks import handle
names = {"handle": handle}
for line in sys.stdin:
    exec(line, names)
    print(flush=True)
"""


def fill(scene: DkvScene) -> None:
    """Start the process, which counts as a server. Its tasks are `finished` and `waiting`."""
    reports = scene.directory / "reports"
    reports.touch()
    environment = scene.environment | build_dkv_settings(prefix="app", keep_results=3_600)
    environment["PYTHONPATH"] += f":{machine.ROOT}"
    environment[REPORTS_VARIABLE] = str(reports)
    django = [sys.executable, "-m", "django"]
    shell = subprocess.Popen(
        [*django, "shell", "--no-imports", "-c", _SHELL],
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    scene.marks["shell"] = scene.stack.enter_context(shell)
    scene.pids.append(shell.pid)
    queue = WorkQueue(scene.kv, "app/default")
    run(scene, "finished = handle.enqueue('')")
    with subprocess.Popen(
        [*django, "dkv_worker"], env=environment, stderr=subprocess.DEVNULL
    ) as worker:
        try:
            wait_until(lambda: not queue.count(), "the task has finished")
        finally:
            worker.terminate()
    inputs.put_jobs(scene, queue, scene.size)
    run(scene, "waiting = handle.enqueue('')")


def run(scene: DkvScene, statement: str) -> None:
    shell = scene["shell"]
    print(statement, file=shell.stdin, flush=True)
    if not shell.stdout.readline():
        raise RunFailedError(f"`{statement}` has failed: see the error above")
