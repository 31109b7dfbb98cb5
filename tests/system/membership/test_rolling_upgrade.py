"""The workload process, on which the rolling upgrade and the Kubernetes tests rely."""

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.processes.releases import ROOT, has_commit
from tests.system.membership import rolling_upgrade


def test_lost_write_fails_the_caller(node: Cluster, capfd: pytest.CaptureFixture[str]) -> None:
    with (
        node.client() as kv,
        pytest.raises(AssertionError, match="the workload has failed"),
        rolling_upgrade.checked_workload(node, "new", ROOT) as workload,
    ):
        kv.delete(min(workload.report.acknowledged_puts))
    assert "NOT linearizable" in capfd.readouterr().err


@pytest.mark.nightly
def test_rolling_restart_fails_no_call() -> None:
    if not has_commit("HEAD"):
        pytest.skip("the git history is not available")
    rolling_upgrade.run("HEAD")
