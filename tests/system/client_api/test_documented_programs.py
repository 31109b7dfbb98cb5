"""The examples in docs/ behave as documented, on three real nodes."""

import json
import os
import re
import signal
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from dkv._host.platforms import IS_WINDOWS
from dkv.recipes import WorkQueue
from tests.support.processes.cluster import Cluster
from tests.support.processes.metrics import http_get
from tests.support.project.examples import DOCS, ExampleRunner, read_commands
from tests.support.waiting import wait_until

SERVER_COMMANDS = read_commands("python-processes.md")


def read_line(process: Popen[str]) -> str:
    return process.stdout.readline().strip()


@pytest.fixture
def examples(nodes: Cluster, tmp_path: Path) -> Iterator[ExampleRunner]:
    with ExampleRunner(nodes, tmp_path) as runner:
        yield runner
    assert not runner.unused


def test_readme_examples(examples: ExampleRunner) -> None:
    examples.extract("../README.md")
    assert examples.run("example.py") == ["generating the report"]
    assert examples.kv.get("config/workers").value == b"8"
    examples.unused.remove("jobs.py")  # The next test runs it.

    # With this record, a run has been missed, so it is due at once.
    past = "2020-01-01T00:00:00Z"
    record = {"schedule": "0 4 * * * (UTC)", "since": past, "next_due": past}
    examples.kv.put("schedules/invoices", json.dumps(record))
    assert read_line(examples.start("nightly.py")).startswith("sending the invoices of 20")


@pytest.mark.posix("needs child processes")
def test_readme_worker(examples: ExampleRunner, tmp_path: Path) -> None:
    examples.extract("../README.md")
    examples.unused.clear()
    readme = (DOCS.parent / "README.md").read_text("utf-8")
    put, work, shown = re.search(r"\$ (.*queue put.*)\n\$ (.*)\n(.*)", readme).groups()
    script = f"{put}\nexec {work}"
    with Popen(["sh", "-ec", script], cwd=tmp_path, stdout=PIPE, text=True) as worker:
        try:
            _job_id, printed = read_line(worker), read_line(worker)
        finally:
            worker.terminate()
    assert (printed, worker.returncode) == (shown, 0)


@pytest.mark.posix("needs SIGTERM")
@pytest.mark.parametrize("page", ["../README.md", "run-once.md"])
def test_job_finishes_its_run_on_sigterm(
    examples: ExampleRunner, tmp_path: Path, page: str
) -> None:
    examples.extract(page)
    examples.unused &= {"nightly.py"}
    program = tmp_path / "nightly.py"
    text = program.read_text().replace("0 4 * * *", "* * * * * *")
    text = text.replace("cron=", "shutdown_timeout=0, seconds_first=True, cron=")
    program.write_text(text.replace("flush=True)", "flush=True); run.stopping.wait()"))
    replica = examples.start("nightly.py")
    assert read_line(replica)
    replica.terminate()
    assert replica.wait() == 0
    assert examples.kv.get("schedules/invoices").json()["last_run"]["outcome"] == "succeeded"


@pytest.mark.parametrize("page", ["locks.md", "transactions.md"])
def test_guide(examples: ExampleRunner, page: str) -> None:
    examples.follow(page)


def test_python_guide(
    examples: ExampleRunner, nodes: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Like the reader, start with a saved context instead of environment variables.
    for name in ("ENDPOINT", "CERT", "KEY", "CACERT"):
        monkeypatch.delenv(f"DKVCTL_{name}")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    nodes.ctl("context save local")
    nodes.ctl(f"certs client app --role reader --dir {nodes.certs} --bundle {tmp_path}/app.dkvkey")
    examples.follow("python.md")


@pytest.mark.posix("needs SIGTERM")
def test_processes_guide(examples: ExampleRunner) -> None:
    examples.follow("python-processes.md")
    examples.unused -= {"app.py", *SERVER_COMMANDS}  # The next test runs these.


@pytest.mark.posix("needs fork")
@pytest.mark.parametrize("command", SERVER_COMMANDS, ids=lambda command: command.split()[0])
def test_web_server_follows_the_flag(examples: ExampleRunner, tmp_path: Path, command: str) -> None:
    examples.extract("python-processes.md")
    examples.unused.clear()
    examples.kv.put("flags/checkout", "old")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        name, *options = command.replace("127.0.0.1:8000", f"fd://{listener.fileno()}").split()
        server = Popen(
            [*find_server(name), *options],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    with server:
        try:
            assert http_get(*address, "/").body == "old"
            examples.kv.put("flags/checkout", "new")
            wait_until(
                lambda: all(http_get(*address, "/").body == "new" for _ in range(20)),
                "the flag changes",
            )
        finally:
            # In a graceful stop, the server can wait up to a minute for its workers.
            os.killpg(server.pid, signal.SIGKILL)


def find_server(name: str) -> list[str]:
    """Return the command that starts a web server with this Python."""
    return [str(Path(sys.executable).with_name(name))]


def test_watches_guide(examples: ExampleRunner) -> None:
    examples.follow("watches.md", endless=("follow.py", "dkvctl watch"))


def test_leader_election_guide(examples: ExampleRunner) -> None:
    examples.follow("leader-election.md", endless=("leader.py", "observer.py", "cleanup.py"))


def test_work_queues_guide(examples: ExampleRunner) -> None:
    examples.follow("work-queues.md", endless=("worker.py",))
    (command,) = examples.unused  # That of workers.md is run.
    assert command.startswith("dkvctl queue work ")
    examples.unused.clear()


@pytest.mark.posix("needs child processes")
def test_workers_guide(examples: ExampleRunner, tmp_path: Path) -> None:
    examples.follow("workers.md", endless=("queue work",))
    orders = WorkQueue(examples.kv, "orders")
    for amount in (5, 0):
        orders.put(json.dumps({"amount": amount}))
    command = ["dkvctl", "queue", "work", "orders", "--handler=orders:book"]
    with Popen(command, cwd=tmp_path) as worker:
        try:
            wait_until(lambda: not orders.count(), "both jobs have ended")
        finally:
            worker.terminate()
    assert (examples.kv.get("revenue").text, orders.dead_letters.count()) == ("5", 1)
    examples.unused -= {"jobs.py", "orders.py"}


def test_service_discovery_guide(examples: ExampleRunner) -> None:
    examples.follow("service-discovery.md", endless=("register.py", "discover.py"))


def test_recipes_guide(examples: ExampleRunner) -> None:
    examples.follow("recipes.md")
    if not IS_WINDOWS:  # The guide creates this user in a shell.
        examples.kv.access.remove("mailer")


def test_second_candidate_takes_over(examples: ExampleRunner) -> None:
    examples.extract("leader-election.md")
    examples.unused.remove("cleanup.py")
    observer = examples.start("observer.py")
    assert read_line(observer) == "the leader is nobody"
    first = examples.start("leader.py", "a")
    # The line ends with the fencing token, which grows with each new leader.
    token = int(read_line(first).split()[-1])
    candidates = examples.kv.watch(prefix="scheduler/")
    second = examples.start("leader.py", "b")
    next(candidates)
    examples.kv.lease_revoke(examples.kv.election("scheduler").leader().lease)
    assert (read_line(first), int(read_line(second).split()[-1]) > token) == (
        "lost the leadership",
        True,
    )
    assert [read_line(observer), read_line(observer)] == ["the leader is a", "the leader is b"]


def test_validated_settings(examples: ExampleRunner) -> None:
    pytest.importorskip("pydantic")
    examples.extract("dynamic-configuration.md")
    # This program needs the bundle from the guide, so test_local.py runs it.
    examples.unused.remove("service.py")
    examples.unused.remove("api.py")  # tests/system/frameworks runs it.
    assert examples.run("validate.py")[-1] == "4 ['web']"


def test_protocol_operation(examples: ExampleRunner) -> None:
    examples.extract("reference/lowlevel.md")
    assert examples.run("execute.py") == [examples.kv.members().leader]


def test_service_registry(examples: ExampleRunner) -> None:
    examples.extract("service-discovery.md")
    caller = examples.start("discover.py")
    assert read_line(caller) == "instances:"
    service = examples.start("register.py", "host:80")
    assert read_line(caller) == "instances: host:80"
    service.kill()
    # Revoke the lease instead of waiting for it to expire.
    (instance,) = examples.kv.list("services/web/", full=True)
    examples.kv.lease_revoke(instance.lease)
    assert read_line(caller) == "instances:"


@pytest.mark.ci
@pytest.mark.posix("needs SIGTERM")
@pytest.mark.parametrize(
    ("page", "program"),
    [
        ("leader-election.md", "leader.py"),
        ("leader-election.md", "cleanup.py"),
        ("service-discovery.md", "register.py"),
    ],
)
def test_sigterm_leaves_no_keys(examples: ExampleRunner, page: str, program: str) -> None:
    examples.extract(page)
    examples.unused.clear()
    process = examples.start(program, "a")
    wait_until(lambda: examples.kv.count(""), "the program creates its key")
    process.terminate()
    assert (process.wait(), examples.kv.count("")) == (0, 0)


@pytest.mark.ci
@pytest.mark.posix("needs SIGTERM")
def test_sigterm_lets_the_worker_finish_its_job(examples: ExampleRunner, tmp_path: Path) -> None:
    examples.extract("work-queues.md")
    examples.unused.clear()
    program = tmp_path / "worker.py"
    interruption = "; import os; os.kill(os.getpid(), signal.SIGTERM); assert not job.lost.wait(1)"
    program.write_text(program.read_text().replace("flush=True)", f"flush=True){interruption}"))
    queue = WorkQueue(examples.kv, "emails")
    queue.put("ada")
    assert (examples.run("worker.py"), queue.count()) == (["sending to ada"], 0)


def test_testing_guide(examples: ExampleRunner) -> None:
    examples.follow("testing.md")
    examples.unused.remove("pytest test_takeover.py")
    output = examples.run("-m", "pytest", "-p", "dkv.pytest_plugin", *sorted(examples.unused))
    tests = re.findall("def test_", (DOCS / "testing.md").read_text("utf-8"))
    assert f" {len(tests)} passed" in output[-1]
    assert examples.kv.count("") == 0  # The environment pointed at these nodes.
