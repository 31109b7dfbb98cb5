"""`dkvctl queue work` keeps each job from harming the others, and from outliving its claim."""

import os
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from signal import SIGCONT, SIGINT, SIGKILL, SIGSTOP, SIGTERM
from typing import Any

import pytest

from dkv.client import Client
from dkv.recipes import WorkQueue
from dkv.recipes._work_queue.processes.run import _REPEAT_WINDOW_S
from dkv.testing import MemoryCluster
from dkv_cli.exit_codes import Exit
from tests.support.host.platforms import linux_only
from tests.support.processes.cluster import Cluster
from tests.support.processes.shell import Shell
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until
from tests.system.cli.background import BackgroundCommand, Start

pytestmark = [pytest.mark.ci, linux_only("/proc and the adoption of orphans")]

Work = Callable[..., BackgroundCommand]


@pytest.fixture(autouse=True)
def application(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).with_name("queue_handlers.py"), tmp_path / "shop.py")


@pytest.fixture
def queue(kv: Client) -> WorkQueue:
    return WorkQueue(kv, "jobs")


@pytest.fixture
def endpoint(memory: MemoryCluster) -> str:
    return memory.endpoint


@pytest.fixture
def work(start: Start, queue: WorkQueue, endpoint: str) -> Work:
    """A function that adds jobs, and starts a worker under which each has one attempt."""

    def start_worker(*values: str, options: str = "") -> BackgroundCommand:
        for value in values:
            queue.put(value)
        line = f"queue work jobs --handler shop:handle --ttl 10m --max-attempts 1 {options}"
        return start(f"{line} --endpoint {endpoint}", preexec=forbid_core_files)

    return start_worker


def forbid_core_files() -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def wait_for_log(worker: BackgroundCommand, text: str) -> str:
    assert worker.process.stderr
    return next(line for line in map(bytes.decode, worker.process.stderr) if text in line)


def stop_when_empty(worker: BackgroundCommand, queue: WorkQueue) -> str:
    """Return the rest of the worker's output, and then of its log."""
    wait_until(lambda: not queue.count(), "the queue is empty")
    worker.process.terminate()
    output = b"".join(worker.process.communicate(timeout=WAIT_TIMEOUT_S)).decode()
    assert worker.process.returncode == 0, output
    return output


def list_reasons(queue: WorkQueue) -> dict[str, str]:
    letters = queue.list("dead", values=True)
    assert all(letter.host for letter in letters)
    return {letter.value.decode(): letter.error for letter in letters}


def read_stat(pid: int) -> list[str]:
    """Return a process's state, its parent's id, and so on, or ["Z"] if it is gone."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return ["Z"]


def is_gone(pid: int) -> bool:
    return read_stat(pid)[0] == "Z"


def find_parent(pid: int) -> int:
    return int(read_stat(pid)[1])


# -- one job harms no other ------------------------------------------------------------------------
def test_bad_jobs_fail_alone(work: Work, queue: WorkQueue, tmp_path: Path) -> None:
    reasons = {
        "hang_briefly": "time limit exceeded",
        "keep_lock": "time limit exceeded",
        "abort": "killed by SIGABRT",
        "get_killed": "killed by SIGKILL",
        "exit_at_once": "exited with code 3",
        "exit_politely": "SystemExit",
        "raise_error": "ValueError",
        "give_up": "KeyError",
        "write_to_sockets": "killed because its message to the worker was unreadable",
    }
    worker = work("wait", *reasons, "succeed", options="--processes 2")
    # Each kill costs the start of a new child.
    wait_until(lambda: queue.count() == 1, "only the first job is left", timeout_s=90)
    (tmp_path / "go").touch()
    log = stop_when_empty(worker, queue)
    assert list_reasons(queue) == reasons
    assert log.count(", attempt 1: done after ") == 2
    assert log.count(", attempt 1: failed after ") == len(reasons)
    assert "(shop.mail\\n), attempt 1: failed" in log


def test_time_limit_kills_descendants_before_the_job_fails(work: Work, queue: WorkQueue) -> None:
    worker = work("hang", options="--time-limit 2s")
    daemon = int(worker.read_line())
    wait_until(lambda: not queue.count(), "the job fails", interval_s=0)
    assert is_gone(daemon)
    stop_when_empty(worker, queue)
    assert list_reasons(queue) == {"hang": "time limit exceeded"}


def test_child_that_has_leaked_is_replaced_after_its_job(work: Work, queue: WorkQueue) -> None:
    worker = work("succeed", "leak", "succeed", "succeed", options="--max-memory 150MiB")
    first, second, third, fourth = (worker.read_line() for _ in range(4))
    assert first == second != third == fourth
    assert "with a limit of 150 MiB" in stop_when_empty(worker, queue)
    assert not list_reasons(queue)


def test_forks_and_leftover_threads_cannot_end_jobs(work: Work, queue: WorkQueue) -> None:
    worker = work("fork", "keep_job", "use_earlier_job")
    assert stop_when_empty(worker, queue).startswith(f"{-SIGTERM}\nrefused\n")
    assert not list_reasons(queue)


# -- the handler's job -----------------------------------------------------------------------------
def test_queues_are_served_in_order(start: Start, kv: Client, queue: WorkQueue) -> None:
    large = "describe ".ljust(1_000_000)
    last = queue.put(large)
    first = WorkQueue(kv, "urgent").put("describe")
    worker = start("queue work urgent jobs --handler shop:handle")
    assert worker.read_line() == f"{first} urgent 1 False 8 True"
    assert worker.read_line() == f"{last} jobs 1 False {len(large)} True"


def test_ack_commits_its_operations(work: Work, queue: WorkQueue, kv: Client) -> None:
    value = "book ".ljust(500_000)
    assert stop_when_empty(work(value), queue).startswith("0.0\n")
    assert kv.get("booked").text == value
    assert kv.get("held")
    assert WorkQueue(kv, "next").count() == 1


def test_async_jobs_share_an_event_loop(work: Work, queue: WorkQueue, kv: Client) -> None:
    assert "Traceback" not in stop_when_empty(work("book_async", "book_async"), queue)
    assert kv.get("booked").text == "2"
    assert len({event.value for event in kv.history("loop")}) == 1


def test_event_loop_runs_between_jobs(work: Work) -> None:
    assert work("leave_timer").read_line() == "the loop runs"


def test_ignored_error_of_ack_fails_the_job(work: Work, queue: WorkQueue) -> None:
    output = stop_when_empty(work("ignore_rejection", "ignore_misuse"), queue)
    assert output.startswith("LEASE_NOT_FOUND\n`ack` takes operations as separate arguments")
    assert list_reasons(queue) == {"ignore_rejection": "Rejected", "ignore_misuse": "TypeError"}


def test_options_of_the_queue_apply(work: Work, queue: WorkQueue, kv: Client) -> None:
    options = "--max-attempts 3 --retry-delay 0 --dead-letter-queue morgue"
    output = stop_when_empty(work("retry_once", "raise_error", options=options), queue)
    assert output.startswith("1\n2\n")
    assert output.count("ValueError: a secret") == 3
    assert WorkQueue(kv, "morgue").count() == 1
    assert not any(b"secret" in item.value for item in kv.list("morgue/"))


def test_fresh_child_decides_about_a_killed_job(
    memory: MemoryCluster, queue: WorkQueue, tmp_path: Path
) -> None:
    program = f"""
from dkv.recipes._work_queue.processes.options import ProcessOptions
from dkv.recipes._work_queue.processes.run import run_worker

options = ProcessOptions("shop:handle", setup="shop:set_up", on_killed="shop:on_killed")
client = dict(endpoints={memory.endpoint!r}, insecure=True)
run_worker(client, ["jobs"], options, retry_delay=600)
"""
    for value in ("hang_briefly", "exit_at_once", "abort"):
        queue.put(value)
    with subprocess.Popen(
        [sys.executable, "-Pc", program],
        cwd=tmp_path,
        stdout=subprocess.PIPE,
        preexec_fn=forbid_core_files,
    ) as process:
        try:
            wait_until(queue.dead_letters.count, "a job is dead")
        finally:
            process.terminate()
        calls = process.communicate()[0].decode().splitlines()
    assert calls == ["TimeLimitExceeded 1 True 0", *["ProcessCrashed 1 True 0"] * 2]
    assert list_reasons(queue) == {"abort": "killed by SIGABRT"}
    assert queue.status().delayed == 2


# -- work does not outlive its claim ---------------------------------------------------------------
def test_killed_parent_takes_its_descendants_along(work: Work) -> None:
    worker = work("hang", options="--processes 2")
    worker.read_line()
    os.killpg(worker.process.pid, SIGKILL)
    worker.finish(-SIGKILL)


@pytest.mark.alone
class TestRealTime:
    """The leases of a `MemoryCluster` never expire by themselves, so these tests use a node."""

    @pytest.fixture
    def endpoint(self, insecure_node: Cluster) -> str:
        return insecure_node.endpoints()[0]

    @pytest.fixture
    def kv(self, insecure_node: Cluster) -> Iterator[Client]:
        with insecure_node.client() as client:
            yield client
            client.delete_prefix("jobs/")

    def test_job_of_a_stopped_parent_dies_before_it_can_be_claimed(
        self, work: Work, queue: WorkQueue
    ) -> None:
        worker = work("hang", options="--ttl 3s")
        daemon = int(worker.read_line())
        os.killpg(worker.process.pid, SIGSTOP)
        with queue.claim(WAIT_TIMEOUT_S) as job:
            assert is_gone(daemon)
            assert job.interrupted
        os.killpg(worker.process.pid, SIGCONT)
        queue.put("succeed")
        assert "or the loss of its claim" in stop_when_empty(worker, queue)
        assert not list_reasons(queue)

    def test_job_may_run_for_longer_than_the_ttl(self, work: Work, kv: Client) -> None:
        worker = work("wait", options="--ttl 2s")
        child = int(worker.read_line())
        kv.put("timer", "", ttl=3)
        wait_until(lambda: not kv.get("timer"), "more than a TTL has passed")
        assert not is_gone(child)

    def test_cancelled_job_is_killed_alone(
        self, work: Work, queue: WorkQueue, tmp_path: Path
    ) -> None:
        worker = work("wait", options="--ttl 3s --processes 2")
        worker.read_line()
        job_id = queue.put("hang")
        daemon = int(worker.read_line())
        assert queue.cancel(job_id, running=True)
        wait_until(lambda: is_gone(daemon), "the job is killed")
        (tmp_path / "go").touch()
        assert stop_when_empty(worker, queue).count(", attempt 1: done after ") == 1
        assert not list_reasons(queue)


def test_dead_guard_fails_only_its_own_job(work: Work, queue: WorkQueue, tmp_path: Path) -> None:
    worker = work("wait", options="--processes 2")
    worker.read_line()
    queue.put("hang")
    daemon = int(worker.read_line())
    wait_until(lambda: find_parent(find_parent(daemon)) == worker.process.pid, "it is adopted")
    os.kill(find_parent(daemon), SIGKILL)
    wait_until(lambda: queue.count() == 1, "the job fails", interval_s=0)
    assert is_gone(daemon)
    (tmp_path / "go").touch()
    stop_when_empty(worker, queue)
    assert list_reasons(queue) == {"hang": "killed because its guard died"}


# -- children that are not ready -------------------------------------------------------------------
def test_job_that_a_dying_child_never_read_keeps_its_attempt(work: Work, queue: WorkQueue) -> None:
    worker = work("succeed")
    child = int(worker.read_line())
    wait_for_log(worker, "done after")
    os.kill(child, SIGSTOP)
    wait_until(lambda: read_stat(child)[0] == "T", "the child is stopped")
    queue.put("succeed ".ljust(900_000))
    wait_until(lambda: queue.status().running, "the job is claimed")
    os.kill(child, SIGKILL)
    assert ", attempt 1: done after " in stop_when_empty(worker, queue)
    assert not list_reasons(queue)


def test_worker_claims_nothing_while_children_cannot_start(
    work: Work, queue: WorkQueue, kv: Client, tmp_path: Path
) -> None:
    worker = work("succeed")
    child = int(worker.read_line())
    wait_for_log(worker, "done after")
    (tmp_path / "broken").touch()
    os.kill(child, SIGKILL)
    assert "a bad deployment" in wait_for_log(worker, "cannot replace a child process")
    job_id = queue.put("succeed")
    wait_for_log(worker, "cannot replace a child process")
    assert not list(kv.history(f"jobs/.claims/{job_id}"))
    (tmp_path / "broken").unlink()
    assert ", attempt 1: done after " in stop_when_empty(worker, queue)
    assert list(kv.history(f"jobs/.claims/{job_id}"))


@pytest.mark.parametrize(
    ("handler", "message"),
    [
        ("missing:handle", "No module named 'missing'; start the worker in its directory"),
        ("shop:missing", "has no attribute 'missing'"),
        ("shop:_leaked", "shop:_leaked is a list"),
        ("crash:handle", "ended while it was starting: exited with code 7"),
    ],
)
def test_bad_handler_stops_the_command_before_any_claim(
    start: Start, queue: WorkQueue, kv: Client, tmp_path: Path, handler: str, message: str
) -> None:
    (tmp_path / "crash.py").write_text("import os; os._exit(7)")
    queue.put("succeed")
    revision = kv.txn().store_revision
    assert message in start(f"queue work jobs --handler {handler}").finish(Exit.USAGE)
    assert kv.txn().store_revision == revision


# -- signals ---------------------------------------------------------------------------------------
@pytest.mark.parametrize("signum", [SIGTERM, SIGINT])
def test_signal_to_the_group_lets_jobs_finish(
    work: Work, queue: WorkQueue, tmp_path: Path, signum: int
) -> None:
    worker = work("wait_in_subprocess", "succeed")
    child = int(worker.read_line())
    os.killpg(worker.process.pid, signum)
    for pid in (child, find_parent(child)):  # systemd signals each process.
        os.kill(pid, signum)
    wait_for_log(worker, "is closing")
    (tmp_path / "go").touch()
    assert worker.finish(Exit.OK).count(", attempt 1: done after ") == 1
    assert queue.count() == 1


@pytest.mark.parametrize("options", ["", "--shutdown-timeout 0"])
def test_ended_job_counts_as_interrupted(work: Work, queue: WorkQueue, options: str) -> None:
    worker = work("hang", options=options)
    daemon = int(worker.read_line())
    worker.process.terminate()
    if not options:
        wait_for_log(worker, "is closing")
        time.sleep(_REPEAT_WINDOW_S)  # An earlier signal would count as a copy of the first.
        worker.process.terminate()
    with queue.claim(WAIT_TIMEOUT_S) as job:
        assert is_gone(daemon)
        assert (job.attempt, job.interrupted) == (1, True)
    assert ", attempt 1: interrupted after " in worker.finish(Exit.OK)


# -- a secured cluster -----------------------------------------------------------------------------
@pytest.mark.parametrize("source", ["options", "context", "text", "pipe"])
def test_client_of_the_handler_reaches_the_cluster(
    shared_node: Cluster, standalone_shell: Shell, prefix: str, source: str
) -> None:
    files = shared_node.client_options()
    endpoint = f"--endpoint={shared_node.endpoints()[0]}"
    options = [endpoint, *(f"--{name}={path}" for name, path in files.items())]
    bundle = "".join(path.read_text() for path in files.values())
    with MemoryCluster() as other, shared_node.client() as kv:
        wrong = ["wrong", f"--endpoint={other.endpoint}", "--insecure"]
        for arguments in (["right", *options], wrong):
            assert not standalone_shell.ctl("context", "save", *arguments).returncode
        assert not standalone_shell.ctl("context", "use", "wrong").returncode
        popen_options: dict[str, Any] = {}
        if source == "context":
            options = ["--context=right"]
        elif source == "text":
            options, popen_options = [endpoint], {"env": {"DKVCTL_BUNDLE": bundle}}
        elif source == "pipe":
            options, popen_options = [endpoint, "--bundle=-"], {"stdin": subprocess.PIPE}

        other.client().put(f"{prefix}name", "the wrong cluster")
        kv.put(f"{prefix}name", "the right cluster")
        queue = WorkQueue(kv, f"{prefix}jobs")
        queue.put(f"read_cluster {prefix}name")
        queue.put("succeed")
        arguments = [*options, "queue", "work", queue.name, "--handler=shop:handle"]
        with standalone_shell.start("dkvctl", *arguments, **popen_options) as process:
            try:
                if process.stdin:
                    process.stdin.write(bundle.encode())
                    process.stdin.close()
                worker = BackgroundCommand(process)
                assert worker.read_line() == "the right cluster"
                child = int(worker.read_line())
                for pid in (child, find_parent(child)):
                    assert "BEGIN" not in Path(f"/proc/{pid}/cmdline").read_text()
            finally:
                process.terminate()


def test_user_who_may_only_read_gets_no_worker(
    shared_node: Cluster, standalone_shell: Shell, prefix: str
) -> None:
    user = prefix.rstrip("/")
    shared_node.issue(user, "client")
    with shared_node.client() as kv:
        kv.access.grant(user, write=f"{prefix}a/", read=f"{prefix}b/")
    options = [f"--{name}={path}" for name, path in shared_node.client_options(user).items()]
    options.append(f"--endpoint={shared_node.endpoints()[0]}")
    work = ["queue", "work", f"{prefix}a", f"{prefix}b", "--handler=shop:handle"]
    result = standalone_shell.ctl(*options, *work)
    assert result.returncode == Exit.DENIED
    assert f"--write {prefix}b/" in result.stderr.decode()
    assert b"is ready" not in result.stderr
