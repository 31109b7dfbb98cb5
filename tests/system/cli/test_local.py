"""`dkv local` and `dkvctl`, as a new user would use them."""

import json
import os
import re
import select
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from dkv.errors import ExitCode
from tests.support.processes.local import Local
from tests.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def local(tmp_path: Path) -> Iterator[Local]:
    made = Local(tmp_path)
    yield made
    if made.process is not None:
        made.process.send_signal(signal.SIGINT)
        made.process.wait(2 * WAIT_TIMEOUT_S)


@pytest.mark.smoke
def test_the_tutorial(local: Local) -> None:
    local.start()
    with local.terminal("tutorial.md") as terminal:
        terminal.run_until("dkvctl watch")
        terminal.leave_running()
        terminal.run_until("dkvctl get squares/")
        members = json.loads(local.ctl("member", "list", "-o", "json").stdout)
        leader = next(m["name"] for m in members if m["role"] == "leader")
        os.kill(local.pids()[leader], signal.SIGKILL)
        terminal.run_until()
    local.wait_for(f"{leader} runs again, pid ")
    assert local.stop() == 0
    other = ("context", "save", "production", "--insecure", "--endpoint", "127.0.0.1:1")
    assert local.ctl(*other).returncode == 0
    local.start()
    assert "dkvctl uses production, which is still the current context" in local.output
    for option in ("--context=local", "--bundle=.local/certs/admin.dkvkey"):
        assert local.ctl(option, "get", "greeting", "--timeout", "20").stdout.strip() == "hi"
    with (local.directory / "second").open("w+b") as said, local.launch(said) as second:
        assert second.wait(WAIT_TIMEOUT_S) == ExitCode.LOCKED
    assert "another `dkv local` runs in" in (local.directory / "second").read_text()
    assert local.stop() == 0


def test_a_service_follows_its_configuration_with_restricted_rights(local: Local) -> None:
    local.start()
    with local.terminal("configuration.md") as terminal:
        terminal.run_until("python service.py")
        service = terminal.leave_running()
        terminal.run_until()
        assert service.stdout.readline() == "running with {'colour': 'green'}\n"
        assert local.ctl("access", "remove", "web", "--timeout", "60").returncode == 0
        assert "dkv.errors.Denied" in service.communicate()[0]


def test_the_cluster_is_restored_from_a_backup(local: Local) -> None:
    local.start()
    with local.terminal("operations/backup.md") as terminal:
        terminal.steps = [
            (re.sub(r":238(\d)", lambda n: f":{local.peer_port + int(n[1])}", command), shown)
            for command, shown in terminal.steps
        ]
        terminal.run_until("mv ")
        assert local.stop() == 0
        terminal.run_until("dkvctl get")
        local.start()
        terminal.run_until()


@pytest.mark.parametrize("started", [1, 2, 3])
def test_no_node_outlives_a_kill_while_nodes_are_started(local: Local, started: int) -> None:
    """The output ends when all processes that have inherited it have ended."""
    reader, writer = os.pipe()
    with open(writer, "wb") as said:
        process = local.launch(said)
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    with process, open(reader, "rb", buffering=0) as output:
        while len(nodes := children.read_text().split()) < started:
            assert process.poll() is None
        process.kill()
        try:
            while select.select([output], [], [], WAIT_TIMEOUT_S)[0]:
                if not output.read(4_096):
                    return
            pytest.fail("a node still runs")
        except BaseException:
            for pid in nodes:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            raise


def test_a_removed_node_is_not_started_again_and_the_others_go_on(local: Local) -> None:
    local.start()
    gone = next(n for n in local.pids() if n != local.ctl("leader", "show").stdout.strip())
    assert local.ctl("member", "remove", gone).returncode == 0
    local.wait_for(f"{gone} was removed from the cluster; the others go on")
    assert local.ctl("put", "greeting", "hello").returncode == 0
    assert local.stop() == 0
    local.start()
    local.wait_for(f"dkvctl member add {gone}")
    assert local.ctl("get", "greeting", "--timeout", "20").stdout.strip() == "hello"
    assert local.stop() == 0
