"""`make compose-rotate`, as described in docs/operations/compose.md."""

import json
from functools import partial

import pytest

from tests.support.external.external_commands import eventually
from tests.system.compose.guide import read_blocks
from tests.system.compose.project import INITIAL_MEMBERS, Project


def test_the_ca_rotates_under_load_without_a_restart(project: Project) -> None:
    def list_issuers() -> set[str]:
        members = json.loads(project.ctl("certs", "status", "-o", "json"))["members"]
        return {cert["issuer"] for member in members for cert in member["certificates"]}

    def list_start_times() -> list[str]:
        services = (*INITIAL_MEMBERS, "dashboard")
        return [project.inspect(service)["State"]["StartedAt"] for service in services]

    def rotate(command: str) -> None:
        eventually(partial(project.shell, command), f"{command} is allowed")

    [block] = read_blocks("Rotate the CA in Compose")
    start, clients, nodes, finish = block.content.splitlines()
    [old] = list_issuers()
    start_times = list_start_times()
    with project.workload():
        rotate(start)
        rotate(clients)
        # The workload runs on this machine, with the admin's old bundle.
        with pytest.raises(AssertionError, match="admin"):
            project.shell(nodes)
        project.fetch_bundle()
        rotate(nodes)
        rotate(finish)
        eventually(lambda: old not in list_issuers(), "the old CA is retired")
    assert len(list_issuers()) == 1
    assert list_start_times() == start_times
