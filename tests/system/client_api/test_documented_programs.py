"""The example programs in docs/ behave as documented, on three real nodes."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from dkv.client import Client
from dkv.recipes import WorkQueue
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

DOCS = Path(__file__).parents[3] / "docs"


class ExampleRunner(ExitStack):
    """Extracts the Python examples of a documentation page, and runs them.

    Attributes:
        kv: A client of the cluster that the examples use.
        unused: The file names of the examples that have not been run yet.
    """

    def __init__(self, nodes: Cluster, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self.unused = set[str]()
        self.kv: Client = self.enter_context(nodes.client(timeout=30))
        self.kv.delete_prefix("")
        files = nodes.client_options()
        self._environment = {k: v for k, v in os.environ.items() if not k.startswith("DKV")} | {
            "DKVCTL_ENDPOINT": ",".join(nodes.endpoints()),
            **{f"DKVCTL_{name.upper()}": str(path) for name, path in files.items()},
        }

    def extract(self, page: str) -> None:
        """Write each example that starts with a comment to the file which that comment names."""
        markdown = (DOCS / page).read_text("utf-8")
        for text in re.findall(r"```python\n(# .*?)```", markdown, re.DOTALL):
            name = text.split()[1]
            (self._directory / name).write_text(text, "utf-8")
            self.unused.add(name)

    def start(self, *args: str) -> Popen[str]:
        self.unused -= {*args}
        process = Popen(
            (sys.executable, *args),
            cwd=self._directory,
            env=self._environment,
            stdout=PIPE,
            text=True,
        )
        self.callback(self.enter_context(process).kill)
        return process

    def run(self, *args: str) -> list[str]:
        process = self.start(*args)
        stdout = process.communicate()[0]
        assert process.returncode == 0, stdout
        return stdout.splitlines()


def read_line(process: Popen[str]) -> str:
    return process.stdout.readline().strip()


@pytest.fixture
def examples(nodes: Cluster, tmp_path: Path) -> Iterator[ExampleRunner]:
    with ExampleRunner(nodes, tmp_path) as runner:
        yield runner
    assert not runner.unused


def test_readme_example_updates_a_key_and_takes_a_lock(examples: ExampleRunner) -> None:
    examples.extract("../README.md")
    assert examples.run("example.py") == ["generating the report"]
    assert examples.kv.get("config/workers").value == b"8"


def test_locks(examples: ExampleRunner) -> None:
    examples.extract("locks.md")
    assert examples.run("job.py") == ["running the backup"]
    assert examples.run("report.py") == ["rows written: 1", "key written: True"]
    assert examples.run("export.py") == ["exporting"]
    assert examples.run("index.py") == ["searching version 2"]


def test_leader_election(examples: ExampleRunner) -> None:
    examples.extract("leader-election.md")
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
    assert read_line(examples.start("cleanup.py")) == "cleaned up"


def test_work_queues(examples: ExampleRunner) -> None:
    examples.extract("work-queues.md")
    assert examples.run("emails.py") == [
        "sending to ada@example.com",
        "sending to grace@example.com",
    ]
    assert examples.run("payments.py") == ["gave up on ten", "balance: 20"]
    worker = examples.start("worker.py")
    WorkQueue(examples.kv, "emails").put("alan@example.com")
    assert read_line(worker) == "sending to alan@example.com"


def test_watches_and_transactions(examples: ExampleRunner) -> None:
    examples.extract("transactions.md")
    assert '"owner"' in examples.run("swap.py")[0]
    examples.extract("watches.md")
    examples.kv.put("config/host", "first")
    follower = examples.start("follow.py")
    assert read_line(follower) == "put config/host first"
    assert examples.run("change.py") == ["moved"]
    assert examples.run("undo.py")[1:] == ["a -> b", "1 -> 2", "2 keys reverted"]
    # Each two-character string unpacks into a host and a port.
    for host, port in ("a1", "b2", "a1"):
        changes = {read_line(follower), read_line(follower)}
        assert changes == {f"put config/host {host}", f"put config/port {port}"}
    assert examples.run("resume.py") == ["tea", "milk"]


def test_results(examples: ExampleRunner) -> None:
    examples.extract("python.md")
    assert examples.run("results.py") == ["there was no shape", "there is a color already"]


def test_validated_settings(examples: ExampleRunner) -> None:
    pytest.importorskip("pydantic")
    examples.extract("dynamic-configuration.md")
    # This program needs the bundle from the guide, so test_local.py runs it.
    examples.unused.remove("service.py")
    assert examples.run("validate.py")[-1] == "4 ['web']"


def test_protocol_operation(examples: ExampleRunner) -> None:
    examples.extract("reference/lowlevel.md")
    assert examples.run("execute.py") == [examples.kv.members().leader]


def test_own_recipe(examples: ExampleRunner) -> None:
    examples.extract("recipes.md")
    assert examples.run("own_recipe.py") == ["ready"]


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
    interruption = "; signal.raise_signal(signal.SIGTERM); await asyncio.sleep(0.1)"
    program.write_text(program.read_text().replace("flush=True)", f"flush=True){interruption}"))
    queue = WorkQueue(examples.kv, "emails")
    queue.put("ada")
    assert (examples.run("worker.py"), queue.count()) == (["sending to ada"], 0)


def test_testing(examples: ExampleRunner) -> None:
    examples.extract("testing.md")
    output = examples.run("-m", "pytest", "-p", "dkv.pytest_plugin", *sorted(examples.unused))
    assert "4 passed" in output[-1]
    assert examples.kv.count("") == 0  # The environment pointed at these nodes.
