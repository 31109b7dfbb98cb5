"""Faults and maintenance on the Docker Compose cluster, under a continuous write load.

The tests run in order on one cluster. The last two verify the load's writes and restore a backup.

The feature level is dkv's equivalent of etcd's cluster version.
"""

import re
import secrets
import time
from pathlib import Path
from urllib.request import Request, urlopen

from dkv.errors import ExitCode
from tests.support.external_commands import run
from tests.support.waiting import wait_until
from tests.system.compose.load import Load
from tests.system.compose.project import (
    ALL_NODES,
    DASHBOARD_PORT,
    INITIAL_MEMBERS,
    WAIT_TIMEOUT_S,
    Project,
)

MAX_IMAGE_GROWTH_BYTES = 120_000_000
MAX_STARTUP_S = 3.0
MAX_STOP_S = 5.0
STARTUP_TIMES_S: list[float] = []  # seconds from each start until the node was ready


def _others(node: str) -> list[str]:
    return [name for name in INITIAL_MEMBERS if name != node]


def test_image_is_small_and_runs_as_non_root(project: Project) -> None:
    image_bytes, base_bytes = (
        int(run("docker", "image", "inspect", "--format", "{{.Size}}", image))
        for image in (project.image, project.base)
    )
    print(f"  image: {(image_bytes - base_bytes) / 1e6:.0f} MB over its base")
    assert image_bytes - base_bytes <= MAX_IMAGE_GROWTH_BYTES
    assert project.compose("exec", "-T", "n1", "id", "-u") == "10001"


def test_image_has_bytecode_for_all_startup_modules(project: Project) -> None:
    """The root file system is read-only, so missing bytecode would be compiled at every start."""
    python = "python3 -v -c 'import dkv_cli.node.main, dkv_actors.process.metrics' 2>&1"
    output = project.compose("exec", "-T", "n1", "sh", "-c", python)
    module_paths = re.findall(r"^# code object from '?(/[^\s']+)'?$", output, re.MULTILINE)
    assert len(module_paths) > 100
    assert [path for path in module_paths if path.endswith(".py")] == []


def test_node_is_hardened_and_has_only_its_own_keys(project: Project) -> None:
    host = project.inspect("n1")["HostConfig"]
    assert host["ReadonlyRootfs"]
    assert host["CapDrop"] == ["ALL"]
    assert host["Memory"] > 0
    keys = project.compose("exec", "-T", "n1", "sh", "-c", "cd /certs; ls *.key").split()
    assert keys == ["n1.key", "server.key"]


def test_docker_health_check_passes(project: Project) -> None:
    wait_until(
        lambda: project.inspect("n1")["State"]["Health"]["Status"] == "healthy",
        "Docker reports n1 as healthy",
        timeout_s=WAIT_TIMEOUT_S,
    )


def test_write_through_any_node_is_visible_on_all(project: Project, load: Load) -> None:
    with load.step("a write through each node, read from every node"):
        for node in INITIAL_MEMBERS:
            with project.client(node) as kv:
                kv.put(f"through/{node}", node)
            for other in INITIAL_MEMBERS:
                with project.client(other) as kv:
                    item = kv.get(f"through/{node}")
                assert item is not None
                assert item.value == node.encode()


def test_docker_restarts_killed_leader_process(project: Project, load: Load) -> None:
    leader, _term = project.leader()
    kill_node = "kill -9 $(cat /proc/1/task/1/children)"
    with load.step(f"leader {leader} is killed from inside and restarted by Docker"):
        project.compose("exec", "-T", leader, "sh", "-c", kill_node)
        project.wait_ready(*_others(leader), leader)
    assert project.inspect(leader)["RestartCount"] == 1


def test_failover_after_leader_container_is_killed(project: Project, load: Load) -> None:
    leader, term = project.leader()
    with load.step(f"leader {leader} is killed; failover"):
        project.compose("kill", leader)
        load.wait_for_write()
        new_leader, new_term = project.leader(*_others(leader))
        assert new_leader != leader
        assert new_term > term
    _start(project, leader)


def _start(project: Project, node: str) -> None:
    STARTUP_TIMES_S.append(project.start(node))
    project.wait_ready(node)
    print(f"  {node} is ready {STARTUP_TIMES_S[-1]:.2f} s after its start")


def test_failover_after_leader_is_disconnected(project: Project, load: Load) -> None:
    leader, _term = project.leader()
    container = project.container(leader)
    with load.step(f"leader {leader} is disconnected; failover"):
        run("docker", "network", "disconnect", project.network, container)
        load.wait_for_write()
        new_leader, _ = project.leader(*_others(leader))
        assert new_leader != leader
    with load.step(f"{leader} is back"):
        run("docker", "network", "connect", "--alias", leader, project.network, container)
        project.wait_ready(leader)


def test_node_rejoins_with_new_ip_address(project: Project, load: Load) -> None:
    """A placeholder container takes the node's old IP address."""
    leader, _term = project.leader()
    node = _others(leader)[0]
    old_address = project.address(node)
    with load.step(f"{node} is recreated with a new address"):
        project.compose("rm", "--stop", "--force", node)
        sleep_args = ("--network", project.network, "--entrypoint", "sleep", project.image, "600")
        placeholder = run("docker", "run", "--rm", "--detach", *sleep_args)
        try:
            project.compose("up", "--detach", node)
            project.wait_ready(node)
            assert project.address(node) != old_address
        finally:
            run("docker", "kill", placeholder)


def test_rolling_restart(project: Project, load: Load) -> None:
    with load.step("all are restarted, one after the other"):
        for node in INITIAL_MEMBERS:
            project.compose("restart", node)
            project.wait_ready(node)


def test_docker_stop_transfers_leadership(project: Project, load: Load) -> None:
    """Uses the best of three attempts, because other load on the machine can delay any one."""
    durations_s = [_stop_leader(project, load)]
    while min(durations_s) > MAX_STOP_S and len(durations_s) < 3:
        durations_s.append(_stop_leader(project, load))
    assert min(durations_s) <= MAX_STOP_S


def _stop_leader(project: Project, load: Load) -> float:
    """Stop and restart the leader, check the leadership transfer, and return the stop's seconds."""
    leader, term = project.leader()
    with load.step(f"leader {leader} is stopped; failover"):
        start = time.monotonic()
        run("docker", "stop", project.container(leader))
        duration_s = time.monotonic() - start
        load.wait_for_write()
    print(f"  {leader} stopped within {duration_s:.2f} s")
    assert project.inspect(leader)["State"]["ExitCode"] == 0
    new_leader, new_term = project.leader(*_others(leader))
    assert new_leader != leader
    assert new_term == term + 1, "a leadership transfer takes exactly one term"
    _start(project, leader)
    return duration_s


def test_cluster_survives_chaos_overlay(project: Project, load: Load) -> None:
    files = project.files
    project.files = ["compose.yaml", "chaos.yaml"]
    with load.step("20 s of faults from chaos.yaml"):
        output = project.compose("run", "--rm", "-T", "chaos")
    project.files = files
    print("".join(f"    {line}\n" for line in output.splitlines() if " s  " in line), end="")
    assert "linearizable" in output
    assert output.endswith("PASSED")


def test_dashboard_is_served(project: Project) -> None:
    """Access needs the secret link, which must not appear in the dashboard's log."""
    assert "secret=" not in project.compose("logs", "--no-color", "dashboard")
    [link] = re.findall(
        r"http://\S+", project.compose("exec", "-T", "dashboard", "cat", "/tmp/link")
    )
    assert link.startswith(f"http://localhost:{DASHBOARD_PORT}/")
    page, _, secret = link.partition("?secret=")
    with urlopen(link) as response:
        assert response.url == f"{page}#secret={secret}"
        assert b"<html" in response.read()
    with urlopen(Request(f"{page}api/key?key=aw==", headers={"X-Dkv-Secret": secret})) as response:
        assert b'"found"' in response.read()


def test_new_operation_is_enabled_once_all_nodes_are_upgraded(project: Project, load: Load) -> None:
    """The simulated next release adds the operation `put_new`. The leader is upgraded last."""
    with load.step("an image of the next release is built"):
        project.build_next_image()
    leader, _term = project.leader()
    message = ""
    for node in (*_others(leader), leader):
        for member in INITIAL_MEMBERS:
            error = project.send(member, "put_new", b"upgrade", b"v").message_error or {}
            assert error.get("code") == "unsupported"
            # "words" is the protocol's field for the error message.
            message = error["words"]
        with load.step(f"{node} gets the next release"):
            project.install(node, project.next_image)
            project.wait_ready(node)
            load.wait_for_write()
    print(f"  error before the upgrade: {message}")

    def is_supported(node: str) -> bool:
        return not project.send(node, "put_new", b"upgrade", b"v").message_error

    with load.step("the operation works at each node"):
        wait_until(
            lambda: all(map(is_supported, INITIAL_MEMBERS)),
            "the feature level rises",
            timeout_s=WAIT_TIMEOUT_S,
        )
    assert [project.inspect(node)["RestartCount"] for node in INITIAL_MEMBERS] == [0, 0, 0]


def test_downgrade_is_rejected_after_feature_level_rises(project: Project, load: Load) -> None:
    """The node logs a remedy and exits before it changes any data."""
    leader, _term = project.leader()
    node = _others(leader)[0]
    with load.step(f"{node} is downgraded, exits, and is upgraded again"):
        project.install(node, project.image)
        wait_until(
            # This exit code means that the node's release is too old for the cluster.
            lambda: project.inspect(node)["State"]["ExitCode"] == ExitCode.NEWER_NEEDED,
            f"{node} exits",
            timeout_s=WAIT_TIMEOUT_S,
        )
        output = project.compose("logs", "--no-color", node).splitlines()[-1]
        project.install(node, project.next_image)
        project.wait_ready(node)
    print(f"  last log line: {output}")
    assert "install the version that the other members run" in output


def test_cluster_grows_from_three_nodes_to_five(project: Project, load: Load) -> None:
    with load.step("two more nodes join as voters"):
        project.files = ["compose.yaml", "five.yaml"]
        project.compose("up", "--detach")
        project.wait_ready("n4", "n5")
        project.wait_voters(*ALL_NODES)
    with load.step("two of five are killed"):
        project.compose("kill", "n1", "n2")
        load.wait_for_write()
    project.compose("start", "n1", "n2")
    project.wait_ready("n1", "n2")


def test_node_is_ready_within_seconds(project: Project, load: Load) -> None:
    """Uses the best of six starts, because other load on the machine can delay any one."""
    while (
        min(STARTUP_TIMES_S, default=MAX_STARTUP_S + 1) > MAX_STARTUP_S and len(STARTUP_TIMES_S) < 6
    ):
        project.compose("stop", "n1")
        _start(project, "n1")
    assert min(STARTUP_TIMES_S) <= MAX_STARTUP_S


def test_no_acknowledged_write_is_lost(project: Project, load: Load) -> None:
    load.stop()
    print(f"  nothing is lost: {load.check()}")
    assert project.ctl("check", "hash")


def test_backup_is_restored_on_new_volumes(project: Project, tmp_path: Path) -> None:
    """These are the steps of docs/operations/compose.md."""
    backup = tmp_path / "backup.dkv"
    one_off = ("run", "--rm", "-T", "--no-deps")
    project.ctl("put", "restored", "before")
    with backup.open("wb") as file:
        streams = {"capture_output": False, "stdout": file}
        project.compose(*one_off, "ctl", "snapshot", "save", "-", **streams)
    project.ctl("put", "restored", "after")
    project.compose(*one_off, "ctl", "snapshot", "inspect", "-", input=backup.read_bytes())
    project.compose("down")
    run("docker", "volume", "rm", *(f"{project.name}_{node}" for node in INITIAL_MEMBERS))
    project.files = ["compose.yaml"]
    # All members must restore with the same salt, so that they derive the same new cluster id.
    salt = secrets.token_hex(16)
    for node in INITIAL_MEMBERS:
        project.compose(*one_off, node, "restore", "-", "--salt", salt, input=backup.read_bytes())
    project.compose("up", "--detach")
    project.wait_ready()
    assert project.ctl("get", "restored") == "before"
