"""`helm template | kubectl apply`, which has neither hooks nor access to the cluster's state."""

from tests.support.external.external_commands import eventually
from tests.system.kubernetes.namespace import ASSIGNED_IDS, INITIAL_MEMBERS, Namespace


def _apply_and_wait(dkv: Namespace, replicas: int, *values: str) -> None:
    dkv.apply_chart(*ASSIGNED_IDS, f"replicas={replicas}", *values)
    dkv.wait_rollout("deployment/dkv-membership")
    eventually(
        lambda: dkv.get("statefulset/dkv")["status"]["replicas"] == replicas,
        f"there are {replicas} pods",
    )
    dkv.wait_rollout()
    voters = f"{replicas} of {replicas} voters"
    eventually(lambda: voters in dkv.ctl("health"), f"{voters} are healthy")


def test_apply_installs_scales_and_upgrades_under_an_assigned_uid(dkv: Namespace) -> None:
    dkv.apply_secrets()
    dkv.start_client()
    _apply_and_wait(dkv, 3)
    uid = dkv.uid("dkv-0")
    with dkv.workload() as workload:
        # Three of six are not a quorum, so the surplus pods must vote on their own removal.
        for replicas in (6, 3):
            with workload.step(f"replicas={replicas}"):
                _apply_and_wait(dkv, replicas)
        assert dkv.uid("dkv-0") == uid
        with workload.step("an upgrade that changes every pod"):
            _apply_and_wait(dkv, 3, "image.pullPolicy=Never")
        assert dkv.uid("dkv-0") != uid
    assert workload.report.errors == []
    assert "FailedPreStopHook" not in dkv.kubectl("events", "--for=pod/dkv-0")


def test_apply_repairs_a_cluster_without_quorum_and_then_adds_members(dkv: Namespace) -> None:
    dkv.apply_secrets()
    dkv.apply_chart("replicas=4", "env.DKV_QUOTA=nonsense")
    eventually(lambda: "nonsense" in dkv.kubectl("logs", "dkv-0"), "dkv-0 fails to start")
    dkv.apply_chart("replicas=4", "updateStrategy=OnDelete")
    dkv.delete_pods(*INITIAL_MEMBERS, "dkv-3")
    dkv.apply_chart("replicas=4")
    dkv.wait_rollout()
    eventually(lambda: "4 of 4 voters" in dkv.ctl("health"), "all members are healthy")
