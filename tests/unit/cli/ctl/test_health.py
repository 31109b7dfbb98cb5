"""The summary that `dkvctl health` prints."""

import pytest

from dkv.admin.monitoring import health_checks
from dkv.admin.monitoring.member_list import Quorum
from dkv.protocol.status import MemberList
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
