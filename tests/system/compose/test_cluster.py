"""The cluster in containers is harmed step by step while a checked load runs.

The tests run in order on one cluster. The last two check the load, and restore a backup.
"""

import re
import secrets
import time
from pathlib import Path
from urllib.request import Request, urlopen

from dkv.errors import ExitCode
from tests.system.compose.conftest import Step
from tests.system.compose.load import Load
from tests.system.compose.project import (
    ALL,
    DASHBOARD_PORT,
    INITIAL_MEMBERS,
    WAIT_TIMEOUT_S,
    Project,
    run,
)

IMAGE_BYTES_MAX = 120_000_000
READY_S = 3.0
STOP_S = 5.0
STARTS: list[float] = []  # seconds from each start until the node was ready


def _others(node: str) -> list[str]:
    return [name for name in INITIAL_MEMBERS if name != node]


def test_the_image_is_small_and_its_user_is_not_root(project: Project) -> None:
    sizes = [
        int(run("docker", "image", "inspect", "--format", "{{.Size}}", image))
        for image in (project.image, project.base)
    ]
    print(f"  image: {(sizes[0] - sizes[1]) / 1e6:.0f} MB over its base")
    assert sizes[0] - sizes[1] <= IMAGE_BYTES_MAX
    assert project.compose("exec", "-T", "n1", "id", "-u") == "10001"


def test_a_start_compiles_nothing(project: Project) -> None:
    """A start loads only compiled modules.

    The container's root is read-only, so modules that the image has not compiled would be compiled
    at each start.
    """
    python = "python3 -v -c 'import dkv_cli.node.main, dkv_actors.process.metrics' 2>&1"
    said = project.compose("exec", "-T", "n1", "sh", "-c", python)
    loaded = re.findall(r"^# code object from '?(/[^\s']+)'?$", said, re.MULTILINE)
    assert len(loaded) > 100
    assert [path for path in loaded if path.endswith(".py")] == []


def test_a_node_is_confined_and_has_no_keys_but_its_own(project: Project) -> None:
    host = project.inspect("n1")["HostConfig"]
    assert host["ReadonlyRootfs"]
    assert host["CapDrop"] == ["ALL"]
    assert host["Memory"] > 0
    keys = project.compose("exec", "-T", "n1", "sh", "-c", "cd /certs; ls *.key").split()
    assert keys == ["n1.key", "server.key"]


def test_the_engine_finds_a_ready_node_healthy(project: Project) -> None:
    give_up = time.monotonic() + WAIT_TIMEOUT_S
    while project.inspect("n1")["State"]["Health"]["Status"] != "healthy":
        assert time.monotonic() < give_up, project.inspect("n1")["State"]["Health"]


def test_a_write_through_any_node_is_read_at_each_other(
    project: Project, load: Load, step: Step
) -> None:
    with step("a write through each node, read at each other"):
        for node in INITIAL_MEMBERS:
            with project.client(node) as kv:
                kv.put(f"through/{node}", node)
            for other in INITIAL_MEMBERS:
                with project.client(other) as kv:
                    item = kv.get(f"through/{node}")
                assert item is not None
                assert item.value == node.encode()


def test_a_killed_leader_process_is_restarted(project: Project, load: Load, step: Step) -> None:
    """The engine starts it again by itself."""
    leader, _term = project.leader()
    child_of_init = "kill -9 $(cat /proc/1/task/1/children)"
    with step(f"{leader}, which leads, is killed from inside and started again by the engine"):
        project.compose("exec", "-T", leader, "sh", "-c", child_of_init)
        project.wait_ready(*_others(leader), leader)
    assert project.inspect(leader)["RestartCount"] == 1


def test_another_node_leads_after_the_leaders_container_is_killed(
    project: Project, load: Load, step: Step
) -> None:
    leader, term = project.leader()
    with step(f"{leader}, which leads, is killed; another leads"):
        project.compose("kill", leader)
        load.flows()
        found, later = project.leader(*_others(leader))
        assert found != leader
        assert later > term
    _start(project, leader)


def _start(project: Project, node: str) -> None:
    STARTS.append(project.start(node))
    project.wait_ready(node)
    print(f"  {node} is ready {STARTS[-1]:.2f} s after its start")


def test_another_node_leads_while_the_leader_is_off_the_network(
    project: Project, load: Load, step: Step
) -> None:
    leader, _term = project.leader()
    container = project.container(leader)
    with step(f"{leader}, which leads, is off its network; another leads"):
        run("docker", "network", "disconnect", project.network, container)
        load.flows()
        found, _ = project.leader(*_others(leader))
        assert found != leader
    with step(f"{leader} is back"):
        run("docker", "network", "connect", "--alias", leader, project.network, container)
        project.wait_ready(leader)


def test_a_container_with_a_new_address_is_found_again(
    project: Project, load: Load, step: Step
) -> None:
    """Another container has taken its old address meanwhile."""
    leader, _term = project.leader()
    node = _others(leader)[0]
    before = project.address(node)
    with step(f"{node} is made anew, with another address"):
        project.compose("rm", "--stop", "--force", node)
        idle = ("--network", project.network, "--entrypoint", "sleep", project.image, "600")
        taken = run("docker", "run", "--rm", "--detach", *idle)
        try:
            project.compose("up", "--detach", node)
            project.wait_ready(node)
            assert project.address(node) != before
        finally:
            run("docker", "kill", taken)


def test_a_rolling_restart_succeeds(project: Project, load: Load, step: Step) -> None:
    with step("all are restarted, one after the other"):
        for node in INITIAL_MEMBERS:
            project.compose("restart", node)
            project.wait_ready(node)


def test_docker_stop_transfers_the_leadership(project: Project, load: Load, step: Step) -> None:
    """The quickest of three attempts counts.

    The others may have waited for other work of this machine.
    """
    took = [_stop_leader(project, load, step)]
    while min(took) > STOP_S and len(took) < 3:
        took.append(_stop_leader(project, load, step))
    assert min(took) <= STOP_S


def _stop_leader(project: Project, load: Load, step: Step) -> float:
    """Stop the leader; its successor leads the very next term.

    Returns the seconds that it took to stop.
    """
    leader, term = project.leader()
    with step(f"{leader}, which leads, is stopped; another leads"):
        began = time.monotonic()
        run("docker", "stop", project.container(leader))
        took = time.monotonic() - began
        load.flows()
    print(f"  {leader} stopped within {took:.2f} s")
    assert project.inspect(leader)["State"]["ExitCode"] == 0
    found, later = project.leader(*_others(leader))
    assert found != leader
    assert later == term + 1, "an election of more than one round is no transfer"
    _start(project, leader)
    return took


def test_the_cluster_survives_the_faults_of_the_chaos_overlay(
    project: Project, load: Load, step: Step
) -> None:
    files = project.files
    project.files = ["compose.yaml", "chaos.yaml"]
    with step("20 s of harm by chaos.yaml"):
        said = project.compose("run", "--rm", "-T", "chaos")
    project.files = files
    print("".join(f"    {line}\n" for line in said.splitlines() if " s  " in line), end="")
    assert "linearizable" in said
    assert said.endswith("PASSED")


def test_the_dashboard_is_served(project: Project) -> None:
    """Only with the link, which the dashboard's log does not show."""
    assert "secret=" not in project.compose("logs", "--no-color", "dashboard")
    [link] = re.findall(
        r"http://\S+", project.compose("exec", "-T", "dashboard", "cat", "/tmp/link")
    )
    link = re.sub(r"//[^/]+/", f"//127.0.0.1:{DASHBOARD_PORT}/", link)
    page, _, secret = link.partition("?secret=")
    with urlopen(link) as answer:
        assert answer.url == f"{page}#secret={secret}"
        assert b"<html" in answer.read()
    with urlopen(Request(f"{page}api/key?key=aw==", headers={"X-Dkv-Secret": secret})) as answer:
        assert b'"found"' in answer.read()


def test_a_rolling_upgrade_brings_an_operation_once_every_node_knows_it(
    project: Project, load: Load, step: Step
) -> None:
    """The next release is today's with an operation more. The leader is upgraded last."""
    with step("an image of the next release is built"):
        project.build_next()
    leader, _term = project.leader()
    words = ""
    for node in (*_others(leader), leader):
        for asked in INITIAL_MEMBERS:
            refused = project.send(asked, "put_new", b"upgrade", b"v").whole or {}
            assert refused.get("code") == "unsupported"
            words = refused["words"]
        with step(f"{node} gets the next release"):
            project.install(node, project.next_image)
            project.wait_ready(node)
            load.flows()
    print(f"  it was refused until then: {words}")
    with step("the operation works at each node"):
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        while any(
            project.send(node, "put_new", b"upgrade", b"v").whole for node in INITIAL_MEMBERS
        ):
            assert time.monotonic() < give_up, "the level does not rise"
    assert [project.inspect(node)["RestartCount"] for node in INITIAL_MEMBERS] == [0, 0, 0]


def test_an_older_release_is_refused_after_that(project: Project, load: Load, step: Step) -> None:
    """The node says what to do, and ends before it changes anything."""
    leader, _term = project.leader()
    node = _others(leader)[0]
    with step(f"{node} gets the older release, ends, and gets the newer one again"):
        project.install(node, project.image)
        give_up = time.monotonic() + WAIT_TIMEOUT_S
        while project.inspect(node)["State"]["ExitCode"] != ExitCode.NEWER_NEEDED:
            assert time.monotonic() < give_up, f"{node} goes on"
            time.sleep(0.1)
        said = project.compose("logs", "--no-color", node).splitlines()[-1]
        project.install(node, project.next_image)
        project.wait_ready(node)
    print(f"  it said: {said}")
    assert "install the version that the other members run" in said


def test_a_cluster_grows_from_three_nodes_to_five(project: Project, load: Load, step: Step) -> None:
    with step("two more join, and vote"):
        project.files = ["compose.yaml", "five.yaml"]
        project.compose("up", "--detach")
        project.wait_ready("n4", "n5")
        project.wait_voters(*ALL)
    with step("two of five are killed"):
        project.compose("kill", "n1", "n2")
        load.flows()
    project.compose("start", "n1", "n2")
    project.wait_ready("n1", "n2")


def test_a_node_is_ready_within_seconds(project: Project, load: Load) -> None:
    """The best of six starts counts: the others may have waited for other work of this machine."""
    while min(STARTS, default=READY_S + 1) > READY_S and len(STARTS) < 6:
        project.compose("stop", "n1")
        _start(project, "n1")
    assert min(STARTS) <= READY_S


def test_no_acknowledged_write_is_lost(project: Project, load: Load) -> None:
    load.stop()
    print(f"  nothing is lost: {load.check()}")
    assert project.ctl("check", "hash")


def test_a_backup_is_restored_on_new_volumes(project: Project, tmp_path: Path) -> None:
    """These are the steps of docs/operations/compose.md."""
    backup = tmp_path / "backup.dkv"
    once = ("run", "--rm", "-T", "--no-deps")
    project.ctl("put", "restored", "before")
    with backup.open("wb") as file:
        streams = {"capture_output": False, "stdout": file}
        project.compose(*once, "ctl", "snapshot", "save", "-", **streams)
    project.ctl("put", "restored", "after")
    project.compose(*once, "ctl", "snapshot", "inspect", "-", input=backup.read_bytes())
    project.compose("down")
    run("docker", "volume", "rm", *(f"{project.name}_{node}" for node in INITIAL_MEMBERS))
    project.files = ["compose.yaml"]
    salt = secrets.token_hex(16)
    for node in INITIAL_MEMBERS:
        project.compose(*once, node, "restore", "-", "--salt", salt, input=backup.read_bytes())
    project.compose("up", "--detach")
    project.wait_ready()
    assert project.ctl("get", "restored") == "before"
