"""The command in a denial's message grants what the denied call needs."""

import re
import shlex
from collections.abc import Callable

import pytest
from click.testing import CliRunner

from dkv.client import Client, Denied, Do, If
from dkv.recipes import ScheduledTask, Semaphore, WorkQueue
from dkv.testing import MemoryCluster
from dkv_cli.ctl.main import cli


def start_task(kv: Client) -> None:
    with ScheduledTask(kv, "a/task", lambda _run: None, every=3_600):
        pass


# Each call, and the access that it needs.
CALLS: dict[str, tuple[Callable[[Client], object], str]] = {
    "put": (lambda kv: kv.put("a/k", ""), "--write a/k"),
    "get": (lambda kv: kv.get("a/k"), "--read a/k"),
    "update": (lambda kv: kv.update("a/k", lambda _old: ""), "--write a/k"),
    "revert": (lambda kv: kv.revert("a/k", 2), "--write a/k"),
    "revert prefix": (lambda kv: kv.revert_prefix("a/", 2), "--write a/"),
    "txn": (
        lambda kv: kv.txn([If.version("a/k") > 0], [Do.get("a/k"), Do.put("a/k", "")]),
        "--write a/k",
    ),
    "copy": (lambda kv: kv.copy("a/", "own/"), "--read a/"),
    "move": (lambda kv: kv.copy("a/", "own/", move=True), "--write a/"),
    "lock": (lambda kv: kv.lock("a/lock").acquire(), "--write a/lock/"),
    "semaphore": (lambda kv: Semaphore(kv, "a", limit=2).acquire(), "--write a/"),
    "queue": (lambda kv: WorkQueue(kv, "a").put("job"), "--write a/"),
    "scheduled task": (start_task, "--write a/task"),
}


@pytest.mark.parametrize("name", CALLS)
def test_following_the_hint_permits_the_call(name: str) -> None:
    call, access = CALLS[name]
    with MemoryCluster() as cluster:
        for value in "12":
            cluster.client(timeout=30).put("a/k", value)
        web = cluster.client(name="web", write=["own/"], timeout=30)
        with pytest.raises(Denied) as caught:
            call(web)
        (command,) = re.findall("`dkvctl (.*)`", str(caught.value))
        assert command == f"access grant web {access}"
        options = ["--insecure", f"--endpoint={cluster.endpoint}", "--timeout=30s"]
        result = CliRunner().invoke(cli, [*options, *shlex.split(command)])
        assert result.exit_code == 0, result.output
        call(web)
