"""Records the keys of scheduled tasks and of Celery beat."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from dkv import Client, __version__, recipes
from tests.support.compatibility.user_files.recording import (
    DAY_S,
    connect,
    node,
    save_keys,
    wait_for,
)


def record_schedules(output: Path) -> None:
    """Record the values of tasks that have not run, have succeeded, failed, and skipped runs."""
    with node("--insecure") as endpoint, connect(endpoint) as kv:

        def run_until(name: str, word: str, function: Callable[..., object], **options) -> None:
            with recipes.ScheduledTask(kv, name, function, **options):
                wait_for(lambda: word in kv.get(name).text)

        run_until("jobs/new", "since", print, cron="0 2 * * *", timezone="Europe/Berlin")
        option = {} if __version__.startswith("1.") else {"seconds_first": True}
        run_until("jobs/succeeded", '"succeeded"', bool, cron="*/2 * * * * *", **option)
        run_until("jobs/failed", '"failed"', int, every=2)
        run_until("jobs/skipped", '"succeeded"', bool, every=1)
        time.sleep(3)
        run_until("jobs/skipped", '"skipped"', bool, every=1)
        records = {item.key.decode(): item.text for item in kv.list("jobs/")}
    (output / "schedules.json").write_text(json.dumps(records, indent=1) + "\n")


def record_schedule_controls(output: Path) -> None:
    """Record the keys of tasks with an ended, a timed and an endless pause, and a triggered run."""
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        with recipes.ScheduledTask(kv, "jobs/timed", bool, every=DAY_S):
            control = recipes.ScheduleControl(kv, "jobs/timed")
            control.pause(3_650 * DAY_S)
            control.run()
            wait_for(lambda: '"succeeded"' in kv.get("jobs/timed").text)
        for name in ("jobs/endless", "jobs/resumed"):
            with recipes.ScheduledTask(kv, name, bool, every=DAY_S):
                recipes.ScheduleControl(kv, name).pause()
        recipes.ScheduleControl(kv, "jobs/resumed").resume()
        keys = {item.key.decode(): item.text for item in kv.list("jobs/")}
    (output / "schedule_controls.json").write_text(json.dumps(keys, indent=1) + "\n")


def record_schedule_work(output: Path) -> None:
    """Record a request that waits for a replica, and a run in progress after a failed one."""
    is_running = threading.Event()
    is_saved = threading.Event()
    runs = []

    def fail_then_wait(run: object) -> None:
        runs.append(run)
        if len(runs) == 1:
            raise KeyError
        is_running.set()
        is_saved.wait()

    with node("--insecure") as endpoint, connect(endpoint) as kv:
        with recipes.ScheduledTask(kv, "jobs/requested", bool, cron="0 0 29 2 *"):
            pass
        request = threading.Thread(target=recipes.ScheduleControl(kv, "jobs/requested").run)
        request.start()
        with recipes.ScheduledTask(kv, "jobs/running", fail_then_wait, every=1):
            is_running.wait()
            wait_for(lambda: kv.count("jobs/requested/.control/request-") == 1)
            save_keys(kv, output / "schedule_work.json")
            is_saved.set()
        with recipes.ScheduledTask(kv, "jobs/requested", bool, cron="0 0 29 2 *"):
            request.join()


def record_beat(output: Path) -> None:
    """Record the keys of Celery beat, after a restart without one of its two entries."""
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        with beat(kv, "kept", "removed"):
            wait_for(lambda: all(map(kv.get, ("shop/kept", "shop/removed", "shop/.beat-entries"))))
        with beat(kv, "kept"):
            wait_for(lambda: "removed" in kv.get("shop/.beat-entries").json()["removed"])
        save_keys(kv, output / "beat.json")


@contextmanager
def beat(kv: Client, *names: str) -> Iterator[list[str]]:
    """Run daily entries as beat does, but without Celery. Yield the names that it sends."""
    from dkv import lowlevel
    from dkv.recipes._scheduled_task.entry_list import EntryList

    sent: list[str] = []

    async def send(name: str, _run: object) -> None:
        sent.append(name)

    background = lowlevel.background_runner(kv)
    entry_list = EntryList(background.kv, "shop/", names)
    tasks = [entry_list]
    for name in names:
        task = recipes.AsyncScheduledTask(
            background.kv, f"shop/{name}", partial(send, name), cron="0 2 * * *"
        )
        task._omit_absent_runs(entry_list.entries[name])
        tasks.append(task)
    with ExitStack() as stack:
        for task in tasks:
            background.run(partial(task.start, wait=False))
            stack.callback(background.run, task.close)
        yield sent
