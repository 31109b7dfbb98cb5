"""`dkv local` and `dkvctl`, as a new user would use them.

`Local` runs the development cluster of `dkv local`. Its `terminal` executes the commands of a
documentation page, and checks their output.
"""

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
    cluster = Local(tmp_path)
    yield cluster
    if cluster.process is not None:
        cluster.process.send_signal(signal.SIGINT)
        cluster.process.wait(2 * WAIT_TIMEOUT_S)


@pytest.mark.smoke
def test_tutorial(local: Local) -> None:
    local.start()
    with local.terminal("quick-start.md") as terminal:
        terminal.run_until("dkvctl watch")
        # Run the next command in the background.
        terminal.leave_running()
        terminal.run_until("dkvctl get squares/")
        members = json.loads(local.ctl("member", "list", "-o", "json").stdout)
        leader = next(m["name"] for m in members if m["role"] == "leader")
        os.kill(local.pids()[leader], signal.SIGKILL)
        terminal.run_until()
    local.wait_for(f"{leader} runs again, pid ")
    assert local.stop() == 0
    save_context = ("context", "save", "production", "--insecure", "--endpoint", "127.0.0.1:1")
    assert local.ctl(*save_context).returncode == 0
    local.start()
    assert "dkvctl uses production, which is still the current context" in local.output
    # A bundle is a single file with a client's credentials and the cluster's endpoints.
    for option in ("--context=local", "--bundle=.local/certs/admin.dkvkey"):
        assert local.ctl(option, "get", "greeting", "--timeout", "20").stdout.strip() == "hi"
    with (local.directory / "second").open("w+b") as sink, local.launch(sink) as second:
        assert second.wait(WAIT_TIMEOUT_S) == ExitCode.LOCKED
    assert "another `dkv local` runs in" in (local.directory / "second").read_text()
    assert local.stop() == 0


def test_configuration_guide(local: Local) -> None:
    local.start()
    with local.terminal("dynamic-configuration.md") as terminal:
        terminal.run_until("python service.py")
        service = terminal.leave_running()
        terminal.run_until()
        assert service.stdout.readline() == "running with {'colour': 'green'}\n"
        assert local.ctl("access", "remove", "web", "--timeout", "60").returncode == 0
        assert "dkv.errors.Denied" in service.communicate()[0]


def test_backup_guide(local: Local) -> None:
    local.start()
    with local.terminal("operations/backup.md") as terminal:
        # Replace the guide's peer ports (2380 and up) with those of this cluster.
        terminal.steps = [
            (
                re.sub(r":238(\d)", lambda n: f":{local.peer_port + int(n[1])}", command),
                expected_lines,
            )
            for command, expected_lines in terminal.steps
        ]
        terminal.run_until("mv ")
        assert local.stop() == 0
        terminal.run_until("dkvctl get")
        local.start()
        terminal.run_until()


@pytest.mark.parametrize("node_count", [1, 2, 3])
def test_no_node_survives_a_kill_during_startup(local: Local, node_count: int) -> None:
    """Nodes inherit the output pipe, so EOF proves that all of them have exited."""
    reader, writer = os.pipe()
    with open(writer, "wb") as sink:
        process = local.launch(sink)
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    with process, open(reader, "rb", buffering=0) as output:
        # Spin without sleeping, so that the kill lands between two node starts.
        while len(nodes := children.read_text().split()) < node_count:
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


def test_removed_node_is_not_restarted_and_the_cluster_keeps_serving(local: Local) -> None:
    local.start()
    follower = next(n for n in local.pids() if n != local.ctl("leader", "show").stdout.strip())
    assert local.ctl("member", "remove", follower).returncode == 0
    local.wait_for(f"{follower} was removed from the cluster; the others go on")
    assert local.ctl("put", "greeting", "hello").returncode == 0
    assert local.stop() == 0
    local.start()
    local.wait_for(f"dkvctl member add {follower}")
    assert local.ctl("get", "greeting", "--timeout", "20").stdout.strip() == "hello"
    assert local.stop() == 0
