"""`make compose-rotate`, as described in docs/operations/compose.md."""

import json
from functools import partial

import pytest

from tests.support.external.external_commands import eventually
from tests.system.compose.project import INITIAL_MEMBERS, Project


def test_the_ca_rotates_under_load_without_a_restart(project: Project) -> None:
    def list_issuers() -> set[str]:
        members = json.loads(project.ctl("certs", "status", "-o", "json"))["members"]
        return {cert["issuer"] for member in members for cert in member["certificates"]}

    def list_start_times() -> list[str]:
        services = (*INITIAL_MEMBERS, "dashboard")
        return [project.inspect(service)["State"]["StartedAt"] for service in services]

    def rotate(step: str) -> None:
        eventually(partial(project.make, "compose-rotate", f"STEP={step}"), f"{step} is allowed")

    [old] = list_issuers()
    start_times = list_start_times()
    with project.workload():
        rotate("start")
        rotate("clients")
        # The workload runs on this machine, with a copy of the admin's old files.
        with pytest.raises(AssertionError, match="admin"):
            project.make("compose-rotate", "STEP=nodes")
        project.fetch_certificates()
        rotate("nodes")
        rotate("finish")
        eventually(lambda: old not in list_issuers(), "the old CA is retired")
    assert len(list_issuers()) == 1
    assert list_start_times() == start_times
