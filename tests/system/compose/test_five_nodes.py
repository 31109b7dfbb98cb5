"""Growing the Docker Compose cluster, and restoring its snapshot on the initial three nodes."""

from pathlib import Path

from tests.support.workload.runner import Workload
from tests.system.compose.project import ALL_NODES, Project


def test_cluster_grows_to_five_nodes_and_is_restored_on_three(
    project: Project, tmp_path: Path
) -> None:
    with project.workload() as workload:
        _grow_and_kill_two(project, workload)
    _restore_snapshot(project, tmp_path)


def _grow_and_kill_two(project: Project, workload: Workload) -> None:
    project.use_overlays("five.yaml")
    project.compose("up", "--detach")
    project.wait_ready("n4", "n5")
    project.wait_voters(*ALL_NODES)
    project.compose("kill", "n1", "n2")
    workload.wait_for_progress()
    project.compose("start", "n1", "n2")
    project.wait_ready("n1", "n2")


def _restore_snapshot(project: Project, tmp_path: Path) -> None:
    backup = tmp_path / "backup.dkv"
    one_off = ("run", "--rm", "-T", "--no-deps")
    project.ctl("put", "restored", "before")
    with backup.open("wb") as file:
        streams = {"capture_output": False, "stdout": file}
        project.compose(*one_off, "ctl", "snapshot", "save", "-", **streams)
    project.ctl("put", "restored", "after")
    project.compose("down")
    project.use_overlays()
    project.make("compose-restore", f"SNAPSHOT={backup}", "REPLACE=1")
    assert project.ctl("get", "restored") == "before"
