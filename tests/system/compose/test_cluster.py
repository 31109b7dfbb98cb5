"""The Docker image, and faults from which the Docker Compose cluster recovers under load."""

import re
from urllib.request import Request, urlopen

from tests.support.external.external_commands import run
from tests.support.waiting import wait_until
from tests.system.compose.project import (
    DASHBOARD_PORT,
    INITIAL_MEMBERS,
    WAIT_TIMEOUT_S,
    Project,
    peers_of,
)

MAX_IMAGE_GROWTH_BYTES = 120_000_000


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
    python = "python3 -v -c 'import dkv_cli.node.main, dkv_actors.runtime.monitoring.metrics' 2>&1"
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


def test_write_through_any_node_is_visible_on_all(project: Project) -> None:
    for node in INITIAL_MEMBERS:
        with project.client(node) as kv:
            kv.put(f"through/{node}", node)
        for other in INITIAL_MEMBERS:
            with project.client(other) as kv:
                item = kv.get(f"through/{node}")
            assert item is not None
            assert item.value == node.encode()


def test_docker_restarts_killed_leader_process(project: Project) -> None:
    leader, _term = project.leader()
    restarts = project.inspect(leader)["RestartCount"]
    kill_node = "kill -9 $(cat /proc/1/task/1/children)"
    with project.workload():
        project.compose("exec", "-T", leader, "sh", "-c", kill_node)
        project.wait_ready(*peers_of(leader), leader)
    assert project.inspect(leader)["RestartCount"] == restarts + 1


def test_failover_after_leader_container_is_killed(project: Project) -> None:
    leader, term = project.leader()
    with project.workload() as workload:
        project.compose("kill", leader)
        workload.wait_for_progress()
        new_leader, new_term = project.leader(*peers_of(leader))
        assert new_leader != leader
        assert new_term > term
        project.start(leader)


def test_failover_after_leader_is_disconnected(project: Project) -> None:
    leader, _term = project.leader()
    container = project.container(leader)
    with project.workload() as workload:
        run("docker", "network", "disconnect", project.network, container)
        workload.wait_for_progress()
        new_leader, _ = project.leader(*peers_of(leader))
        assert new_leader != leader
        run("docker", "network", "connect", "--alias", leader, project.network, container)
        project.wait_ready(leader)


def test_node_rejoins_with_new_ip_address(project: Project) -> None:
    """A placeholder container takes the node's old IP address."""
    leader, _term = project.leader()
    node = peers_of(leader)[0]
    old_address = project.address(node)
    with project.workload():
        project.compose("rm", "--stop", "--force", node)
        sleep_args = ("--network", project.network, "--entrypoint", "sleep", project.image, "600")
        placeholder = run("docker", "run", "--rm", "--detach", *sleep_args)
        try:
            project.compose("up", "--detach", node)
            project.wait_ready(node)
            assert project.address(node) != old_address
        finally:
            run("docker", "kill", placeholder)


def test_rolling_restart(project: Project) -> None:
    with project.workload():
        for node in INITIAL_MEMBERS:
            project.compose("restart", node)
            project.wait_ready(node)


def test_docker_stop_transfers_leadership(project: Project) -> None:
    with project.workload() as workload:
        leader, _term = project.leader()
        transfer_elections = _count_transfer_elections(project, peers_of(leader))
        run("docker", "stop", project.container(leader))
        # The code would be 137 if Docker had had to kill the node.
        assert project.inspect(leader)["State"]["ExitCode"] == 0
        workload.wait_for_progress()
        assert _count_transfer_elections(project, peers_of(leader)) > transfer_elections
        project.start(leader)
    assert workload.errors == []


def _count_transfer_elections(project: Project, nodes: list[str]) -> int:
    """Return how many elections these nodes have started because of a leadership transfer."""
    total = 0
    for node in nodes:
        with project.client(node) as kv:
            total += kv.status().consensus.counters.get("transfer_elections", 0)
    return total


def test_cluster_survives_chaos_overlay(project: Project) -> None:
    with project.workload():
        project.follow("Run a chaos test")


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
