"""`dkv local` and `dkvctl`, as a new user would use them."""

import json
import os
import re
import select
import signal
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from dkv import Client
from dkv._errors import ExitCode
from tests.support.host.platforms import linux_only
from tests.support.processes.local import Local
from tests.support.processes.terminal import DOCS
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


@pytest.fixture
def local(tmp_path: Path) -> Iterator[Local]:
    cluster = Local(tmp_path)
    yield cluster
    if cluster.process is not None:
        cluster.process.send_signal(signal.SIGINT)
        cluster.process.wait(2 * WAIT_TIMEOUT_S)


def test_tutorial(local: Local) -> None:
    local.start()
    [shown] = re.findall(r"```text\n(.*?)```", (DOCS / "quick-start.md").read_text(), re.DOTALL)
    numbers_and_paths = re.compile(r"\S*/dkvctl|\b\d+")
    assert numbers_and_paths.sub("", shown) in numbers_and_paths.sub("", local.output)
    with local.terminal("quick-start.md") as terminal:
        terminal.run_until("dkvctl watch")
        # Run the next command in the background.
        terminal.leave_running()
        terminal.run_until("dkvctl get language")
        members = json.loads(local.ctl("member", "list", "-o", "json").stdout)
        leader = next(m["name"] for m in members if m["role"] == "leader")
        os.kill(local.pids()[leader], signal.SIGKILL)
        terminal.run_until()
    local.wait_for(f"{leader} restarted (pid ")
    assert local.stop() == 0
    assert " info " in (local.directory / ".dkv/logs/n1.log").read_text()
    assert not re.search(" info |serial", local.output)
    save_context = ("context", "save", "production", "--insecure", "--endpoint", "127.0.0.1:1")
    assert local.ctl(*save_context).returncode == 0
    local.start()
    local.wait_for("the current context is production")
    for option in ("--context=local", "--bundle=.dkv/certs/admin.dkvkey"):
        assert local.ctl(option, "get", "greeting", "--timeout", "20s").stdout.strip() == "hi"
    with (local.directory / "second").open("w+b") as sink, local.launch(sink) as second:
        assert second.wait(WAIT_TIMEOUT_S) == ExitCode.LOCKED
    assert "--dir" in (local.directory / "second").read_text()
    assert local.stop() == 0


def test_configuration_guide(local: Local) -> None:
    local.start()
    with local.terminal("dynamic-configuration.md") as terminal:
        terminal.varying_text = r"(?<=127\.0\.0\.1):\d+"
        terminal.run_until("python service.py")
        service = terminal.leave_running()
        terminal.run_until("curl")  # tests/system/frameworks runs the rest.
        assert service.stdout.readline() == "running with {'colour': 'green'}\n"
        assert local.ctl("access", "remove", "web", "--timeout", "60s").returncode == 0
        assert "retrying (denied)" in service.stdout.readline()
        assert local.ctl("access", "grant", "web", "--read", "config/web/").returncode == 0
        assert local.ctl("put", "config/web/colour", "red").returncode == 0
        assert "running with {'colour': 'red'}\n" in service.stdout
        service.terminate()
        service.communicate()
    local.wait_for("warning denied: ")


@pytest.mark.parametrize("node_count", [1, 2, 3])
@linux_only("/proc")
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


@pytest.mark.nightly
def test_removed_node_is_not_restarted_and_the_cluster_keeps_serving(local: Local) -> None:
    local.start()
    follower = next(n for n in local.pids() if n != local.ctl("leader", "show").stdout.strip())
    assert local.ctl("member", "remove", follower).returncode == 0
    local.wait_for(f"{follower} was removed")
    assert local.ctl("put", "greeting", "hello").returncode == 0
    assert f"{follower} restarted" not in local.output
    assert local.stop() == 0
    local.start()
    local.wait_for(f"dkvctl member add {follower}")
    assert local.ctl("get", "greeting", "--timeout", "20s").stdout.strip() == "hello"
    assert local.stop() == 0


def test_value_size_can_be_raised(local: Local) -> None:
    local.start("--value-bytes-max=4MiB")
    with Client(bundle=local.directory / ".dkv/certs/admin.dkvkey", timeout=WAIT_TIMEOUT_S) as kv:
        kv.put("large", bytes(4_000_000))
        assert len(kv.get("large").value) == 4_000_000


def test_feature_level_is_held_until_the_variable_is_removed(local: Local) -> None:
    def read_levels() -> set[tuple[int, int | None]]:
        rows = json.loads(local.ctl("status", "-o", "json").stdout)
        return {(row["feature_level"], row["feature_level_max"]) for row in rows}

    local.environment["DKV_FEATURE_LEVEL_MAX"] = "6"
    local.start()
    wait_until(lambda: read_levels() == {(6, 6)}, "every node holds the level")
    assert local.stop() == 0
    del local.environment["DKV_FEATURE_LEVEL_MAX"]
    local.start()
    wait_until(lambda: all(level > 6 for level, _cap in read_levels()), "the level rises")


def _run_until_exit(local: Local) -> tuple[int, str]:
    path = local.directory / "output"
    with path.open("wb") as sink:
        local.process = local.launch(sink)
    return local.process.wait(2 * WAIT_TIMEOUT_S), path.read_text()


@pytest.mark.parametrize("option", ["--peer-port", "--client-port"])
def test_port_in_use_names_the_option_and_starts_no_node(local: Local, option: str) -> None:
    port = int(dict(argument.split("=") for argument in local.ports)[option]) + 1
    with socket.create_server(("127.0.0.1", port)):
        code, output = _run_until_exit(local)
    assert code == ExitCode.PORT_IN_USE
    [line] = output.splitlines()
    assert f"127.0.0.1:{port}" in line
    assert option in line


def test_error_of_a_node_that_cannot_start_is_shown(local: Local) -> None:
    (local.directory / ".dkv").mkdir()
    (local.directory / ".dkv/n2").touch()
    code, output = _run_until_exit(local)
    assert code == 2
    assert "is a file" in output
    assert output.endswith("n2 exited with code 2; see the logs in .dkv/logs\n")


def _install_crash_switch(local: Local) -> Path:
    """Return the path of a file whose existence makes every node crash at startup."""
    (local.directory / "sitecustomize.py").write_text(
        "import os, sys\nif 'local' not in sys.orig_argv and os.path.exists('crash'): os._exit(1)\n"
    )
    local.environment["PYTHONPATH"] = str(local.directory)
    return local.directory / "crash"


@pytest.mark.nightly
def test_nodes_that_crash_at_startup_stop_the_cluster(local: Local) -> None:
    _install_crash_switch(local).touch()
    code, output = _run_until_exit(local)
    assert code == 1
    assert "failed to start 3 times in a row (exit code 1)" in output.splitlines()[-1]


@pytest.mark.nightly
def test_killed_node_is_restarted_until_it_cannot_start(local: Local) -> None:
    crash_switch = _install_crash_switch(local)
    local.start()
    pids = [local.pids()["n1"]]

    def new_pids() -> list[str]:
        return re.findall(r"n1 restarted \(pid (\d+)\)", local.output)[len(pids) - 1 :]

    for _ in range(3):
        os.kill(pids[-1], signal.SIGKILL)
        pids.append(int(wait_until(new_pids, "n1 is restarted")[0]))
    os.kill(pids[-1], signal.SIGSTOP)  # Keep it from exiting before it is killed.
    crash_switch.touch()
    os.kill(pids[-1], signal.SIGKILL)
    assert local.process is not None
    assert local.process.wait(2 * WAIT_TIMEOUT_S) == 1
    assert len(new_pids()) == 3
    assert "n1" in local.output.splitlines()[-1]
