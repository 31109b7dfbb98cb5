"""The examples of docs/run-once.md run each job once, on three replicas that fail in turn."""

import re
import shutil
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from dkv import Client
from tests.support.processes.local import Local
from tests.support.processes.metrics import http_get
from tests.support.processes.ports import free_ports
from tests.system.frameworks.project import Project, Replica, eventually, requires

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900), requires("django")]

# The reader's own code. A job runs until the test creates the file `finish`. The kernel releases
# the file lock when its process dies, so the lock shows whether two jobs really overlap.
SHOP = """
import fcntl, os, time

def work(name):
    with open("job.lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"overlapping {name}", flush=True)
        print(f"started {name}", flush=True)
        while not os.path.exists("finish"):
            time.sleep(0.05)
    print(f"finished {name}", flush=True)

def import_orders():
    work("the import")

def send_invoices(day):
    work(f"the invoices of {day}")
"""


@pytest.fixture
def project(local: Local) -> Iterator[Project]:
    """A project whose replicas connect as the user that the page creates."""
    with Project(local, "run-once.md") as project:
        (project.directory / "shop/__init__.py").write_text(SHOP)
        project.terminal.run_until()
        bundle = project.run(f"{project.block('export')}; printenv DKVCTL_BUNDLE")
        project.environment["DKVCTL_BUNDLE"] = bundle.strip()
        assert "permission denied" in project.run("! dkvctl get greeting")
        yield project


@pytest.fixture
def kv(project: Project) -> Iterator[Client]:
    with Client(bundle=project.environment["DKVCTL_BUNDLE"], timeout=60) as kv:
        yield kv


@pytest.fixture
def broker(project: Project) -> None:
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed")
    (port,) = free_ports(1)
    redis = project.start(f"redis-server --bind 127.0.0.1 --port {port} --save ''")
    eventually(lambda: "Ready to accept" in redis.output, "Redis starts")
    project.environment["CELERY_BROKER_URL"] = f"redis://127.0.0.1:{port}"


def wait_for(text: str, replicas: list[Replica]) -> Replica:
    """Return the first of the replicas that prints `text`."""
    return eventually(lambda: next((r for r in replicas if text in r.output), None), text)


def terminate_leader(replica: Replica, kv: Client, election: str) -> None:
    """Send SIGTERM, and check that the replica resigns instead of letting its lease expire."""
    leader = kv.election(election).leader()
    assert leader is not None
    replica.process.terminate()
    assert replica.process.wait() == 0
    assert replica.is_gone()
    assert kv.get(leader.key) is None


def all_output(project: Project) -> str:
    return "".join(replica.output for replica in project.replicas)


@requires("celery", "redis")
@pytest.mark.usefixtures("broker")
def test_celery_beat_sends_each_run_once(project: Project, kv: Client) -> None:
    sent = "Sending due task report"

    def start_replica(name: str) -> Replica:
        # As on separate hosts, each replica has its own directory, which outlasts a restart.
        (project.directory / name).mkdir(exist_ok=True)
        shutil.copy(project.directory / "tasks.py", project.directory / name)
        return project.spawn(f"cd {name}; exec {project.block('dkvctl elect')}")

    def start_standby(name: str) -> Replica:
        candidates = kv.count("jobs/beat/")
        replica = start_replica(name)
        eventually(lambda: kv.count("jobs/beat/") > candidates, "the replica waits for its turn")
        return replica

    worker = project.start(project.block("--app tasks worker"))
    first = wait_for("beat: Starting", [start_replica("a")])
    second = start_standby("b")
    third = start_standby("c")
    wait_for(sent, [first])
    assert "beat: Starting" not in second.output + third.output

    # Only a clean exit is certain to save a schedule file, which the last step depends on.
    terminate_leader(first, kv, "jobs/beat")
    restarted = start_replica("a")
    wait_for(sent, [second])

    second.kill_host()
    wait_for("beat: Starting", [third])

    third.process.kill()  # This kills dkvctl, but not beat.
    wait_for("beat: Starting", [restarted])
    assert third.is_gone()
    # A schedule file would make this replica repeat the run that the second one has sent.
    wait_for(sent, [restarted])

    minutes = re.findall(rf"(\d\d:\d\d):\d\d,.*{sent}", all_output(project))
    assert len(minutes) == len(set(minutes)) >= 3
    eventually(lambda: worker.output.count("sending the report") == len(minutes), "all tasks run")

    project.local.stop()
    assert restarted.process.wait() == 6
    assert restarted.is_gone()


@requires("celery", "redis")
@pytest.mark.usefixtures("broker")
def test_celery_tasks_never_overlap(project: Project, kv: Client) -> None:
    workers = [project.start(project.block("--app orders worker")) for _ in range(3)]

    def count(text: str) -> int:
        return all_output(project).count(text)

    def send_tasks(number: int) -> None:
        """Send tasks, and wait until each has started or has been skipped."""
        expected = count("started the") + count("skipped") + number
        project.run(
            f"python -c 'import orders\nfor _ in range({number}): orders.import_orders.delay()'"
        )
        eventually(lambda: count("started the") + count("skipped") == expected, "tasks arrive")

    # A worker also reserves tasks for its busy process, but its other process then runs them.
    send_tasks(6)
    assert (count("started the"), count("skipped")) == (1, 5)

    active = wait_for("started the", workers)
    active.kill_host()
    workers.remove(active)
    eventually(lambda: not kv.count("jobs/"), "the lock expires")
    send_tasks(6)
    assert count("started the") == 2

    active = wait_for("started the", workers)
    active.process.kill()  # This kills the worker, but not the processes of its pool.
    workers.remove(active)
    # The pool's process either dies with its parent, or keeps the lock until it has finished.
    send_tasks(6)
    (project.directory / "finish").touch()
    eventually(lambda: not kv.count("jobs/"), "the lock is free")
    send_tasks(1)
    wait_for("finished the", workers)
    assert count("overlapping") == 0


def start_gunicorn(project: Project, port: int, options: str = "") -> Replica:
    command = f"python -m {project.block('gunicorn')} --bind 127.0.0.1:{port} {options}"
    return project.start(command)


@requires("apscheduler", "gunicorn")
@pytest.mark.parametrize("options", ["", "--preload"], ids=["plain", "preload"])
def test_apscheduler_runs_each_job_once(project: Project, kv: Client, options: str) -> None:
    sent = "sending the report"
    replicas = [start_gunicorn(project, port, options) for port in free_ports(3)]
    eventually(lambda: kv.count("jobs/scheduler/") == 6, "all workers campaign")

    def run_times() -> list[str]:
        # The job is due every ten seconds, so this leaves out the last digit of the time.
        return re.findall(rf"(\d\d:\d\d:\d)\d {sent}", all_output(project))

    def take_active() -> Replica:
        """Wait for the next run, and replace the replica that has made it with a new one."""
        before = {replica: replica.output.count(sent) for replica in replicas}
        active = eventually(
            lambda: next((r for r in replicas if r.output.count(sent) > before[r]), None), sent
        )
        assert len(run_times()) == len(set(run_times()))
        replicas.remove(active)
        replicas.append(start_gunicorn(project, free_ports(1)[0], options))
        return active

    take_active().kill_host()

    terminate_leader(take_active(), kv, "jobs/scheduler")

    active = take_active()
    active.process.kill()  # This kills Gunicorn's master, but not its workers.
    eventually(active.is_gone, "the workers notice that their master has died")
    take_active()
    assert len(run_times()) == len(set(run_times())) >= 4


@requires("apscheduler", "gunicorn")
def test_web_server_with_apscheduler_starts_during_an_outage(project: Project) -> None:
    project.local.stop()
    (port,) = free_ports(1)
    replica = start_gunicorn(project, port)
    wait_for("cannot campaign for leader task", [replica])
    assert http_get("127.0.0.1", port, "/").status == 200
    project.local.start()
    wait_for("sending the report", [replica])


def test_django_command_runs_once_a_day(project: Project) -> None:
    crontab = project.block("* * *").replace("/srv/shop", str(project.directory))
    variable, entry = crontab.splitlines()
    cron_job = f"export {variable}; {entry.split(maxsplit=5)[-1]}"
    del project.environment["DKVCTL_BUNDLE"]
    (project.directory / ".venv").symlink_to(Path(sys.executable).parents[1])
    # These two time zones are a day apart, and their midnight is at least an hour away.
    hours_west = 10 if datetime.now(UTC).hour in (11, 12) else 12
    today, tomorrow = f"Etc/GMT+{hours_west}", f"Etc/GMT-{24 - hours_west}"

    def run_on_three_replicas() -> Replica:
        """Start the command three times at once, and return the replica that does the work."""
        replicas = [project.spawn(cron_job) for _ in range(3)]
        eventually(lambda: all(replica.output for replica in replicas), "all replicas decide")
        (active,) = (replica for replica in replicas if "skipped" not in replica.output)
        return wait_for("started the invoices", [active])

    project.add_setting(f"TIME_ZONE = {today!r}")
    killed = run_on_three_replicas()
    killed.kill_host()
    (project.directory / "finish").touch()
    assert "skipped" in project.run(cron_job)

    day = killed.output.split()[-1]
    delete = re.sub(r"\d{4}-\d\d-\d\d", day, project.block("dkvctl delete"))
    project.run(f"export {variable}; {delete}")
    assert f"finished the invoices of {day}" in project.run(cron_job)
    # This replica's cron is late, and starts after the other has finished.
    assert "skipped" in project.run(cron_job)

    project.add_setting(f"TIME_ZONE = {tomorrow!r}")
    active = run_on_three_replicas()
    assert active.process.wait() == 0
    assert day not in active.output
