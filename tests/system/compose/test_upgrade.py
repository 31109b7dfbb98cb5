"""A rolling upgrade of the Docker Compose cluster, under load."""

from dkv._errors import ExitCode
from tests.support.waiting import wait_until
from tests.support.workload.runner import Workload
from tests.system.compose.project import (
    INITIAL_MEMBERS,
    WAIT_TIMEOUT_S,
    Project,
    peers_of,
)


def test_upgrade_enables_a_new_operation_and_cannot_be_undone(project: Project) -> None:
    project.build_next_image()
    with project.workload() as workload:
        _upgrade(project, workload)
        _try_downgrade(project)


def _upgrade(project: Project, workload: Workload) -> None:
    """The simulated next release adds the operation `put_new`. The leader is upgraded last."""
    leader, _term = project.leader()
    for node in (*peers_of(leader), leader):
        for member in INITIAL_MEMBERS:
            error = project.send(member, "put_new", b"upgrade", b"v").message_error or {}
            assert error.get("code") == "unsupported"
        project.install(node, project.next_image)
        project.wait_ready(node)
        workload.wait_for_progress()

    def is_supported(node: str) -> bool:
        return not project.send(node, "put_new", b"upgrade", b"v").message_error

    wait_until(
        lambda: all(map(is_supported, INITIAL_MEMBERS)),
        "the feature level rises",
        timeout_s=WAIT_TIMEOUT_S,
    )
    assert [project.inspect(node)["RestartCount"] for node in INITIAL_MEMBERS] == [0, 0, 0]


def _try_downgrade(project: Project) -> None:
    """The node exits before it changes any data."""
    leader, _term = project.leader()
    node = peers_of(leader)[0]
    project.install(node, project.image)
    wait_until(
        # This exit code means that the node's release is too old for the cluster.
        lambda: project.inspect(node)["State"]["ExitCode"] == ExitCode.UPGRADE_REQUIRED,
        f"{node} exits",
        timeout_s=WAIT_TIMEOUT_S,
    )
    project.install(node, project.next_image)
    project.wait_ready(node)
