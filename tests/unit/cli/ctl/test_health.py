"""The summary that `dkvctl health` prints."""

import json
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from dkv._protocol.status import (
    MemberList,
    MemberReport,
    NodeStatus,
    ProcessStatus,
    StateMachineStatus,
)
from dkv_actors.core.health import space_problem
from dkv_cli.ctl.commands.health import _report_cluster
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from dkv_services.admin.monitoring import health_checks
from dkv_services.admin.monitoring.cluster_status import NodeReport
from dkv_services.admin.monitoring.member_list import Quorum


@pytest.mark.parametrize(("healthy", "tolerance"), [(3, 1), (2, 0), (1, 0)])
def test_summary_states_healthy_voters_and_failure_tolerance(
    healthy: int,
    tolerance: int,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    health = health_checks.ClusterHealth(Quorum(3, healthy), [])
    monkeypatch.setattr(health_checks, "check_cluster", lambda *_: health)
    _report_cluster("table", MemberList(leader="n1"), {})
    expected = f"{healthy} of 3 voters healthy; leader: n1; failure tolerance: {tolerance}\n"
    assert capsys.readouterr().out == expected


def test_problem_known_to_leader_and_node_is_listed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    member = MemberReport(name="n1", role="voter", alive=True, disk_pressure=1)
    report = NodeReport("n1", "n1:3000", reported_problem=space_problem(1))
    monkeypatch.setattr(health_checks, "_query_members", lambda *_: [report])
    health = health_checks.check_cluster(MemberList(leader="n1", members=(member,)), {})
    assert health.problems == [report.problem]


@pytest.mark.parametrize(
    ("quotas", "code", "note"),
    [
        ((100, 900, 0), Exit.OK, ""),
        ((900, 900, 500), Exit.UNHEALTHY, "exceeds the storage quota of n3"),
        ((900, 900), Exit.OK, "cannot check the storage quota of n3"),
    ],
)
def test_may_stop_checks_the_quotas_of_the_remaining_voters(
    quotas: tuple[int, ...], code: Exit, note: str
) -> None:
    members = tuple(MemberReport(name=f"n{n}", role="voter", alive=True) for n in (1, 2, 3))
    reports = []
    for member, quota in zip(members, quotas, strict=False):
        state_machine = StateMachineStatus(live_bytes=500, quota_bytes=quota)
        status = NodeStatus(node=ProcessStatus(name=member.name), state_machine=state_machine)
        reports.append(NodeReport(member.name, "", status))
    with (
        patch(
            "dkv_cli.ctl.commands.health.probe_members", return_value=MemberList(members=members)
        ),
        patch.object(health_checks, "_query_members", return_value=reports),
    ):
        result = CliRunner().invoke(cli, "--endpoint n1:1 --insecure -o json health --may-stop n1")
    assert (result.exit_code, json.loads(result.stdout)["may_stop"]) == (code, code == Exit.OK)
    assert note in result.stderr
