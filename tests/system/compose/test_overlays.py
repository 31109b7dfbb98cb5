"""The cluster as a project of its own: the guide's tasks, which all keep the chosen overlays.

Each test leaves the cluster with three nodes, and with the greeting that the guide wrote.
"""

import shutil

import pytest

from tests.support.external.external_commands import eventually
from tests.system.compose.guide import read_blocks
from tests.system.compose.project import ALL_NODES, INITIAL_MEMBERS, Project

ETCD = "Enable the etcd API in Compose"


@pytest.fixture(scope="module", autouse=True)
def greeting(project: Project) -> None:
    project.follow("Run the cluster on its own")


def test_host_connects_with_a_bundle(project: Project) -> None:
    project.follow("Connect from the host")


def test_setting_is_changed_without_downtime(project: Project) -> None:
    project.edit_settings("DKV_SLOW_REQUEST_MS=1234")
    with project.workload():
        project.follow("Change a setting or upgrade")
    for node in INITIAL_MEMBERS:
        assert "DKV_SLOW_REQUEST_MS=1234" in project.inspect(node)["Config"]["Env"]


def test_cluster_grows_and_shrinks_and_grows_again(project: Project) -> None:
    for _ in range(2):
        project.follow("Scale to five nodes")
        project.wait_voters(*ALL_NODES)
        project.follow("Return to three nodes")
        project.use_overlays()
        project.make("compose-up")
        project.wait_voters(*INITIAL_MEMBERS)


@pytest.mark.skipif(not shutil.which("etcdctl"), reason="etcdctl is not installed")
def test_etcd_port_survives_backups_and_restores(project: Project) -> None:
    project.follow(ETCD)
    etcdctl = read_blocks(ETCD)[-1].content.rpartition("$ ")[2].removesuffix("greeting\nhello\n")
    for task in (
        "Back up and restore a Compose cluster",
        "Restore the cluster",
        "Use a snapshot file",
    ):
        project.follow(task)
        assert eventually(lambda: project.shell(etcdctl), "etcdctl reads") == "greeting\nhello"


def test_overlay_that_was_started_by_hand_is_not_lost(project: Project) -> None:
    project.make("compose-down")
    project.use_overlays()
    by_hand = ("-f", "compose.yaml", "-f", "etcd.yaml")
    project.compose(*by_hand, "up", "--detach")
    # As after `docker container prune`, only the nodes still show that the overlay is in use.
    project.compose(*by_hand, "rm", "--stop", "--force", "etcd-admin")
    container = project.container("n1")

    for arguments in (
        ["compose-up"],
        ["compose-restore", "SNAPSHOT=README.md", "REPLACE=1"],
        ["compose-rotate", "STEP=start"],
        ["compose-down", "VOLUMES=1"],
    ):
        with pytest.raises(AssertionError, match=r"started with etcd\.yaml, which COMPOSE_FILE"):
            project.make(*arguments)
    assert project.container("n1") == container

    project.make("compose-down")
    project.make("compose-up")
    assert project.ctl("get", "greeting") == "hello"
