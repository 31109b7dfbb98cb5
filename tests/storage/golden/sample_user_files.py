"""Records what commands and recipes store: credentials, queues, schedules and locks.

    python -P tests/storage/golden/sample_user_files.py DIRECTORY PART...

Except in `beat`, it uses only the commands and the public API, so that `PYTHONPATH` can select an
earlier release.
"""

import gzip
import json
import os
import socket
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

from dkv import Client, __version__, recipes

PASSPHRASE = "sample passphrase"
LONGEST = "--days=3650"
ENDPOINT = "n1.example:3000"
DAY_S = 86_400
DUE = datetime(2100, 1, 1, tzinfo=UTC)
IMPORTED_JOBS = 258  # An import's progress has fingerprints of 256 jobs, and a range for the rest.


def dkvctl(*arguments: str, stdin: str = "") -> None:
    """Run a command without a terminal, so that it reads a passphrase from `stdin`."""
    command = [sys.executable, "-m", "dkv_cli.ctl.main", *arguments]
    subprocess.run(
        command,
        input=stdin,
        text=True,
        check=True,
        stdout=subprocess.DEVNULL,
        start_new_session=True,
    )


def record_credentials(output: Path) -> None:
    """Record a CA's directory, a bundle and two contexts, which refer to the files in /sample."""
    os.environ["XDG_CONFIG_HOME"] = os.path.abspath("config")
    dkvctl("certs", "init", LONGEST)
    dkvctl("certs", "cluster", "n1", LONGEST)
    dkvctl("certs", "client", "locked", "--lock", LONGEST, stdin=f"{PASSPHRASE}\n" * 2)
    dkvctl("certs", "client", "gone", LONGEST)
    dkvctl("certs", "etcd", "admin", "--node=n1", "--host=n1.example", LONGEST)
    with node("--certs=certs") as endpoint:
        dkvctl("--certs=certs", f"--endpoint={endpoint}", "--timeout=30s", "put", "ready", "1")
        dkvctl("--certs=certs", f"--endpoint={endpoint}", "certs", "revoke", "gone")
    dkvctl("certs", "client", "web", "--bundle=web.dkvkey", f"--endpoint={ENDPOINT}", LONGEST)
    dkvctl("context", "save", "web", "--bundle=web.dkvkey")
    dkvctl("context", "save", "admin", "--certs=certs", f"--endpoint={ENDPOINT}")
    dkvctl("context", "use", "admin")
    for file in Path("config/dkv/contexts").iterdir():
        file.write_text(file.read_text().replace(os.getcwd(), "/sample"))
    archive(output / "credentials.tar.gz", "certs", "config", "web.dkvkey")


def record_rotation(output: Path) -> None:
    """Record a CA's directory after the first step of a rotation."""
    dkvctl("certs", "init", LONGEST)
    dkvctl("certs", "cluster", "n1", LONGEST)
    dkvctl("certs", "rotate", "start", "--force")
    archive(output / "rotation.tar.gz", "certs")


def record_queue(output: Path) -> None:
    """Record a data directory with one job in each state, and the ids of those jobs."""
    ids = {}
    # A delay must outlast the sample. In dkv 1, it is a lease's TTL, which starts with the node.
    delay_s = DAY_S if __version__.startswith("1.") else 10_000 * DAY_S
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        queue = recipes.WorkQueue(kv, "emails", max_attempts=2, max_retry_delay=delay_s)
        ids["dead"] = queue.put("dead")
        for _ in range(2):
            queue.claim().retry(0)
        ids["delayed"] = queue.put("delayed")
        queue.claim().retry(delay_s)
        ids["interrupted"] = queue.put("interrupted")
        ids["retried"] = queue.put("retried")
        crash = (
            "import os; from dkv import Client; from dkv.recipes import WorkQueue\n"
            f"kv = Client({endpoint!r}, insecure=True)\n"
            "queue = WorkQueue(kv, 'emails', ttl=2)\n"
            "jobs = queue.claim(), queue.claim(); jobs[1].retry(0); os._exit(0)"
        )
        subprocess.run([sys.executable, "-c", crash], check=True)
        ids["waiting"] = queue.put("waiting")
        claim = f"emails/.claims/{ids['interrupted']}"
        wait_for(lambda: not ((item := kv.get(claim)) and item.lease))
    os.chdir("data")
    archive(output / "queue.tar.gz", "log.db", "state.db", "watermark")
    (output / "queue.json").write_text(json.dumps(ids, indent=1) + "\n")


def record_queue_options(output: Path) -> None:
    """Record a paused queue with each kind of job and dead letter, and a resumed one."""
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        for value, name in (("dead", None), ("dead elsewhere", "graveyard")):
            queue = recipes.WorkQueue(kv, "emails", max_attempts=1, dead_letter_queue=name)
            queue.put(value)
            with suppress(KeyError), queue.claim():
                raise KeyError
        wait_for(lambda: kv.count("emails/.dead-letters/") and kv.count("graveyard/.reasons/"))
        queue = recipes.WorkQueue(kv, "emails")
        queue.put("crashing")
        for _ in range(3):
            crash = (
                "import os; from dkv import Client; from dkv.recipes import WorkQueue\n"
                f"kv = Client({endpoint!r}, insecure=True)\n"
                "job = WorkQueue(kv, 'emails', ttl=2).claim(); os._exit(0)"
            )
            subprocess.run([sys.executable, "-c", crash], check=True)
        wait_for(lambda: queue.status().running == 0)
        queue.put("unique", unique="first name")
        queue.put("delayed", at=DUE)
        queue.put("delayed and unique", at=DUE, unique="second name")
        queue.pause()
        queue = recipes.WorkQueue(kv, "resumed")
        queue.put("running")
        queue.pause()
        queue.resume()
        with queue.claim():
            save_keys(kv, output / "queue_options.json")


def record_import(output: Path) -> None:
    """Record the export of a queue, and what its import leaves once the jobs are gone."""
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        queue = recipes.WorkQueue(kv, "emails")
        for _ in range(IMPORTED_JOBS):
            queue.put("")
        queue.put("unique", unique="name")
        queue.put("delayed", at=DUE)
        dkvctl("--insecure", f"--endpoint={endpoint}", "export", "queue.jsonl")
        kv.delete_prefix("emails/")
        dkvctl("--insecure", f"--endpoint={endpoint}", "import", "queue.jsonl")
        queue.cancel_many(*(job.id for job in queue.list(limit=1_000)))
        save_keys(kv, output / "import_progress.json")
    (output / "queue_export.jsonl.gz").write_bytes(gzip.compress(Path("queue.jsonl").read_bytes()))


def record_refusal(output: Path) -> None:
    """Record an import that has left out a job, because another one had its unique name."""
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        queue = recipes.WorkQueue(kv, "emails")
        exported = queue.put("refused", unique="name")
        dkvctl("--insecure", f"--endpoint={endpoint}", "export", "job.jsonl")
        queue.cancel(exported)
        queue.put("holder", unique="name")
        with suppress(subprocess.CalledProcessError):
            dkvctl("--insecure", f"--endpoint={endpoint}", "import", "job.jsonl")
        save_keys(kv, output / "import_refusal.json")
    (output / "refused_job.jsonl").write_bytes(Path("job.jsonl").read_bytes())


def record_stuck_job(output: Path) -> None:
    """Record a job whose worker may not write to the dead-letter queue."""
    from dkv.testing import MemoryCluster

    with MemoryCluster() as cluster:
        worker = cluster.client(name="worker", write=["emails/"])
        queue = recipes.WorkQueue(worker, "emails", max_attempts=1, dead_letter_queue="forbidden")
        queue.put("stuck")
        queue.claim().retry()
        save_keys(cluster.client(), output / "stuck_job.json")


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


def record_holders(output: Path) -> None:
    """Record the keys of a held lock of each kind, of a leader, and of a registration."""
    with node("--insecure") as endpoint, connect(endpoint) as kv, ExitStack() as stack:
        for lock in locks(kv).values():
            stack.enter_context(lock)
        stack.enter_context(kv.election("election").campaign("leader"))
        stack.enter_context(recipes.Registration(kv, "service", "address"))
        save_keys(kv, output / "holders.json")


def locks(kv: Client) -> dict[str, Any]:
    return {
        "lock": kv.lock("lock"),
        "semaphore": recipes.Semaphore(kv, "semaphore", 1),
        "read": recipes.ReadWriteLock(kv, "read").read(),
        "write": recipes.ReadWriteLock(kv, "write").write(),
    }


def save_keys(kv: Client, file: Path) -> None:
    """Save all keys in the order of their creation, and the ids of their leases."""
    items = sorted(kv.list(""), key=lambda item: item.create_revision)
    here = os.path.dirname(__file__)  # A dead letter's reason names this file.
    keys = {item.key.decode(): item.text.replace(here, "/sample") for item in items}
    leases = {item.key.decode(): item.lease for item in items if item.lease}
    file.write_text(json.dumps({"keys": keys, "leases": leases}, indent=1) + "\n")


@contextmanager
def node(security: str) -> Iterator[str]:
    """Run a node with the directory `data`, and yield its endpoint."""
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
    ):
        peer, client = (f"127.0.0.1:{server.getsockname()[1]}" for server in (one, two))
    options = [security, "--name=n1", "--data-dir=data", f"--initial-cluster=n1={peer}"]
    options += [f"--listen-peer-address={peer}", f"--listen-client-address={client}"]
    with subprocess.Popen([sys.executable, "-m", "dkv_cli.node.main", *options]) as process:
        try:
            yield client
        finally:
            process.terminate()


def connect(endpoint: str) -> Client:
    return Client(endpoint, insecure=True, timeout=30)


def wait_for(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(0.05)


def archive(file: Path, *names: str) -> None:
    with tarfile.open(file, "w:gz") as tar:
        for name in names:
            tar.add(name, filter=without_owner)


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


PARTS = {
    "credentials": record_credentials,
    "rotation": record_rotation,
    "queue": record_queue,
    "queue_options": record_queue_options,
    "import": record_import,
    "refusal": record_refusal,
    "stuck_job": record_stuck_job,
    "schedules": record_schedules,
    "schedule_controls": record_schedule_controls,
    "schedule_work": record_schedule_work,
    "beat": record_beat,
    "holders": record_holders,
}

if __name__ == "__main__":
    directory = Path(sys.argv[1]).absolute()
    for part in sys.argv[2:]:
        with tempfile.TemporaryDirectory() as scratch:
            os.chdir(scratch)
            PARTS[part](directory)
