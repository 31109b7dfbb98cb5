"""The summary that `dkvctl health` prints."""

import pytest

from dkv.admin.monitoring import health_checks
from dkv.admin.monitoring.cluster_status import NodeReport
from dkv.admin.monitoring.member_list import Quorum
from dkv.health import space_problem
from dkv.protocol.status import MemberList, MemberReport
from dkv_cli.ctl.commands.health import _report_cluster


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
