"""The programs in docs/ do what their pages say, on three real nodes."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from dkv.client import Client
from tests.support.processes.cluster import Cluster

DOCS = Path(__file__).parents[3] / "docs"


class Reader(ExitStack):
    """Saves the programs of a page, and starts them. `unused` are those that never ran."""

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

    def save(self, page: str) -> None:
        for text in re.findall(r"```python\n(.*?)```", (DOCS / page).read_text(), re.DOTALL):
            name = text.split()[1]
            (self._directory / name).write_text(text)
            self.unused.add(name)

    def start(self, *words: str) -> Popen[str]:
        self.unused -= {*words}
        process = Popen(
            (sys.executable, *words),
            cwd=self._directory,
            env=self._environment,
            stdout=PIPE,
            text=True,
        )
        self.callback(self.enter_context(process).kill)
        return process

    def run(self, *words: str) -> list[str]:
        process = self.start(*words)
        printed = process.communicate()[0]
        assert process.returncode == 0, printed
        return printed.splitlines()


def line(process: Popen[str]) -> str:
    return process.stdout.readline().strip()


@pytest.fixture
def reader(nodes: Cluster, tmp_path: Path) -> Iterator[Reader]:
    with Reader(nodes, tmp_path) as made:
        yield made
    assert not made.unused


def test_locks(reader: Reader) -> None:
    reader.save("locks.md")
    observer = reader.start("observer.py")
    assert line(observer) == "the leader is nobody"
    first = reader.start("leader.py", "a")
    token = int(line(first).split()[-1])
    candidates = reader.kv.watch(prefix="scheduler/")
    second = reader.start("leader.py", "b")
    next(candidates)
    reader.kv.revoke(reader.kv.election("scheduler").leader().lease)
    assert (line(first), int(line(second).split()[-1]) > token) == ("lost the leadership", True)
    assert [line(observer), line(observer)] == ["the leader is a", "the leader is b"]
    assert reader.run("report.py") == ["rows written: 1", "key written: True"]


def test_watches(reader: Reader) -> None:
    reader.save("watches.md")
    reader.kv.put("config/host", "first")
    follower = reader.start("follow.py")
    assert line(follower) == "put b'config/host' b'first'"
    assert reader.run("change.py") == ["moved"]
    assert reader.run("undo.py")[1:] == ["b'a' -> b'b'", "b'1' -> b'2'", "2 keys reverted"]
    for host, port in ("a1", "b2", "a1"):
        changes = {line(follower), line(follower)}
        assert changes == {f"put b'config/host' b'{host}'", f"put b'config/port' b'{port}'"}


def test_service_registry(reader: Reader) -> None:
    reader.save("service-registry.md")
    caller = reader.start("discover.py")
    assert line(caller) == "instances:"
    service = reader.start("register.py", "a", "host:80")
    assert line(caller) == "instances: host:80"
    service.kill()
    reader.kv.revoke(reader.kv.get("services/web/a").lease)  # instead of waiting for its TTL
    assert line(caller) == "instances:"


def test_testing(reader: Reader) -> None:
    reader.save("testing.md")
    assert "2 passed" in reader.run("-m", "pytest", "test_takeover.py", "test_rights.py")[-1]
