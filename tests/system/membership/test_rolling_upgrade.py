"""The rolling upgrade from the previous release, and the workload process on which it relies."""

import os

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.processes.releases import PREVIOUS_RELEASE, ROOT, has_commit
from tests.support.workload.checks import Hold
from tests.support.workload.recipes import WorkLog, check_work
from tests.system.membership import rolling_upgrade


def test_lost_write_fails_the_caller(node: Cluster, capfd: pytest.CaptureFixture[str]) -> None:
    with (
        node.client() as kv,
        pytest.raises(AssertionError, match="the workload has failed"),
        rolling_upgrade.checked_workload(node, "new", ROOT) as workload,
    ):
        kv.delete(min(workload.report.acknowledged_puts))
    assert "NOT linearizable" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("second", "message"),
    [
        (WorkLog(), "wrong numbers of runs"),
        (WorkLog(job_runs=[Hold(2, 3, "job"), Hold(4, 5, "job")]), "wrong numbers of runs"),
        (WorkLog(job_runs=[Hold(1, 3, "job")]), "two holders"),
        (WorkLog({}, [Hold(2, 3, "job")], [Hold(1, 3, "12:01")]), "two holders"),
        (WorkLog({}, [Hold(2, 3, "job")], [Hold(2, 3, "12:00")]), "was repeated"),
    ],
    ids=["lost job", "repeated job", "job in two workers", "overlapping runs", "repeated run"],
)
def test_faulty_work_fails_the_check(second: WorkLog, message: str) -> None:
    first = WorkLog({"job": "retried"}, [Hold(0, 2, "job")], [Hold(0, 2, "12:00")])
    with pytest.raises(AssertionError, match=message):
        check_work([first, second])


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_upgrade_from_previous_release_and_back_loses_nothing() -> None:
    if not has_commit(PREVIOUS_RELEASE):
        # The scheduled workflow must not pass without this test.
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up(f"the git history lacks the previous release, commit {PREVIOUS_RELEASE}")
    rolling_upgrade.run(PREVIOUS_RELEASE)
