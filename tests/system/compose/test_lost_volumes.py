"""A Compose cluster that has been healthy does not come back empty after losing its volumes."""

import pytest

from tests.support.external.external_commands import eventually, run
from tests.system.compose.guide import read_blocks, run_block
from tests.system.compose.project import INITIAL_MEMBERS, Project


def _lose_volumes(project: Project, *nodes: str) -> None:
    project.compose("rm", "--stop", "--force", *nodes)
    run("docker", "volume", "rm", *(f"{project.name}_{node}" for node in nodes))
    project.compose("up", "--detach")


def _wait_for_log(project: Project, node: str, text: str) -> None:
    eventually(lambda: text in project.compose("logs", node), f"{node} logs {text}")


def test_lost_volumes_are_replaced_or_given_up_only_on_purpose(project: Project) -> None:
    project.ctl("put", "greeting", "hello")
    eventually(lambda: project.inspect("n1")["State"]["Health"]["Status"] == "healthy", "n1 is up")
    _lose_volumes(project, "n2")
    _wait_for_log(project, "n2", "member replace")
    project.ctl("member", "replace", "n2")
    project.wait_ready("n2")

    _lose_volumes(project, *INITIAL_MEMBERS)
    _wait_for_log(project, "n1", "restore-guard")
    with pytest.raises(AssertionError, match="compose-down VOLUMES=1"):
        project.make("compose-up", "WAIT_SECONDS=0")

    [start_afresh] = read_blocks("The restore guard")
    run_block(start_afresh, project.shell)
    # A first start that fails can be repeated.
    project.compose("up", "--detach", "n1", "n2")
    with pytest.raises(AssertionError):
        project.compose("exec", "-T", "n1", "dkv-node", "check")
    project.compose("down")
    project.make("compose-up")
    with project.client() as kv:
        assert kv.get("greeting") is None
    assert project.compose("exec", "-T", "n3", "ls", "/restore-guard") == "on"
