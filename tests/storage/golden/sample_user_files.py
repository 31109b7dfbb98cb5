"""Records what commands and recipes store: credentials, a queue and the records of schedules.

    python -P tests/storage/golden/sample_user_files.py DIRECTORY PART...

It uses only the commands and the public API, so that `PYTHONPATH` can select an earlier release.
"""

import json
import os
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from dkv import Client, __version__, recipes

PASSPHRASE = "sample passphrase"
LONGEST = "--days=3650"
ENDPOINT = "n1.example:3000"
DAY_S = 86_400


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


def record_queue(output: Path) -> None:
    """Record a data directory with one job in each state, and the ids of those jobs."""
    ids = {}
    with node("--insecure") as endpoint, connect(endpoint) as kv:
        queue = recipes.WorkQueue(kv, "emails", max_attempts=2, max_retry_delay=DAY_S)
        ids["dead"] = queue.put("dead")
        for _ in range(2):
            queue.claim().retry(0)
        ids["delayed"] = queue.put("delayed")
        queue.claim().retry(DAY_S)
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
        wait_for(lambda: len(list(kv.list("emails/.claims/"))) <= 1)
    os.chdir("data")
    archive(output / "queue.tar.gz", "log.db", "state.db", "watermark")
    (output / "queue.json").write_text(json.dumps(ids, indent=1) + "\n")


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
    "queue": record_queue,
    "schedules": record_schedules,
    "schedule_controls": record_schedule_controls,
}

if __name__ == "__main__":
    directory = Path(sys.argv[1]).absolute()
    for part in sys.argv[2:]:
        with tempfile.TemporaryDirectory() as scratch:
            os.chdir(scratch)
            PARTS[part](directory)
