"""What the chart decides by looking at the cluster, which `helm template` cannot show."""

import json

import pytest

from tests.system.kubernetes.namespace import Namespace, eventually


def _ready(dkv: Namespace) -> int:
    return int(dkv.get("statefulset", "dkv")["status"].get("readyReplicas", 0))


def _is_silent(dkv: Namespace, name: str) -> bool:
    members = map(json.loads, dkv.ctl("member", "list", "-o", "jsonl").splitlines())
    return any(member["name"] == name and not member["alive"] for member in members)


def test_more_pods_than_founders_install_and_a_rollback_restores_them(dkv: Namespace) -> None:
    dkv.install("replicas=4")
    uid = dkv.uid("dkv-0")
    dkv.upgrade("replicas=3")
    assert "dkv-3" not in dkv.ctl("member", "list")
    dkv.helm("rollback", "dkv", "--wait")
    assert "4 of 4 voters" in eventually(lambda: dkv.ctl("health"), "health ends with 0")
    assert dkv.uid("dkv-0") == uid


def test_the_founders_never_change_also_not_by_a_new_install(dkv: Namespace) -> None:
    dkv.install("founders=1", "replicas=1")
    with pytest.raises(AssertionError, match="installed with founders=1"):
        dkv.upgrade("founders=3", "replicas=3")
    dkv.helm("uninstall", "dkv", "--wait")
    with pytest.raises(AssertionError, match="installed with founders=1"):
        dkv.install_chart()


def test_a_new_install_on_kept_volumes_makes_the_members_equal_replicas(dkv: Namespace) -> None:
    dkv.install("replicas=4")
    dkv.helm("uninstall", "dkv", "--wait")
    eventually(lambda: "pod/dkv-" not in dkv.kubectl("get", "pods", "-o", "name"), "pods are gone")
    dkv.install_chart()
    assert "3 of 3 voters" in eventually(lambda: dkv.ctl("health"), "health ends with 0")


def test_the_secrets_of_another_authority_replace_none(dkv: Namespace) -> None:
    dkv.apply_secrets()
    before = dkv.get("secrets")
    with pytest.raises(AssertionError, match="field is immutable"):
        dkv.apply(dkv.ctl_outside("certs", "kubernetes", "--dir", "wrong"))
    assert dkv.get("secrets") == before


def test_helm_shows_a_refusal_and_can_repair_a_lost_quorum(dkv: Namespace) -> None:
    dkv.install("updateStrategy=OnDelete")
    dkv.upgrade("env.DKV_QUOTA=nonsense", wait=False)
    dkv.kubectl("delete", "pod", "dkv-1")
    eventually(lambda: _is_silent(dkv, "dkv-1"), "the leader misses dkv-1")
    with pytest.raises(AssertionError, match="the quorum would be lost"):
        dkv.upgrade("replicas=2")
    assert dkv.get("statefulset", "dkv")["spec"]["replicas"] == 3

    dkv.kubectl("delete", "pod", "dkv-0", "dkv-2")
    eventually(lambda: _ready(dkv) == 0, "no pod is ready")
    dkv.upgrade("env.DKV_QUOTA=1GiB", wait=False)
    dkv.delete_pods("dkv-0", "dkv-1", "dkv-2")
    dkv.wait_healthy()
