"""Chart behaviour that depends on the live cluster's state, so `helm template` cannot test it."""

import json

import pytest

from tests.support.external.external_commands import eventually
from tests.system.kubernetes.namespace import Namespace


def _count_ready_pods(dkv: Namespace) -> int:
    return int(dkv.get("statefulset", "dkv")["status"].get("readyReplicas", 0))


def _is_down(dkv: Namespace, name: str) -> bool:
    members = map(json.loads, dkv.ctl("member", "list", "-o", "jsonl").splitlines())
    return any(member["name"] == name and not member["alive"] for member in members)


def test_install_adds_extra_replicas_and_rollback_restores_them(dkv: Namespace) -> None:
    dkv.install("replicas=4")
    uid = dkv.uid("dkv-0")
    dkv.upgrade("replicas=3")
    assert "dkv-3" not in dkv.ctl("member", "list")
    dkv.helm("rollback", "dkv", "--wait")
    assert "4 of 4 voters" in eventually(lambda: dkv.ctl("health"), "health succeeds")
    assert dkv.uid("dkv-0") == uid


def test_initial_members_cannot_change_by_upgrade_or_reinstall(dkv: Namespace) -> None:
    dkv.install("initialMembers=1", "replicas=1")
    with pytest.raises(AssertionError, match="installed with initialMembers=1"):
        dkv.upgrade("initialMembers=3", "replicas=3")
    dkv.helm("uninstall", "dkv", "--wait")
    with pytest.raises(AssertionError, match="initialMembers=1"):
        dkv.install_chart()


def test_reinstall_on_existing_volumes_matches_members_to_replicas(dkv: Namespace) -> None:
    dkv.install("replicas=4")
    dkv.helm("uninstall", "dkv", "--wait")
    eventually(lambda: "pod/dkv-" not in dkv.kubectl("get", "pods", "-o", "name"), "pods are gone")
    dkv.install_chart()
    assert "3 of 3 voters" in eventually(lambda: dkv.ctl("health"), "health succeeds")


def test_secrets_from_another_ca_are_rejected(dkv: Namespace) -> None:
    dkv.apply_secrets()
    before = dkv.get("secrets")
    with pytest.raises(AssertionError, match="immutable"):
        # Run dkvctl outside Kubernetes, to generate Secrets from a new CA in another directory.
        dkv.apply(dkv.ctl_outside("certs", "kubernetes", "--dir", "wrong"))
    assert dkv.get("secrets") == before


def test_helm_rejects_unsafe_scale_down_but_can_repair_lost_quorum(dkv: Namespace) -> None:
    dkv.install("updateStrategy=OnDelete")
    dkv.upgrade("env.DKV_QUOTA=nonsense", wait=False)
    dkv.remove_pods("dkv-1")
    eventually(lambda: _is_down(dkv, "dkv-1"), "dkv-1 is reported as down")
    with pytest.raises(AssertionError, match=r"quorum.*dkv-1"):
        dkv.upgrade("replicas=2")
    assert dkv.get("statefulset", "dkv")["spec"]["replicas"] == 3

    dkv.remove_pods("dkv-0", "dkv-2")
    eventually(lambda: _count_ready_pods(dkv) == 0, "no pod is ready")
    dkv.upgrade("env.DKV_QUOTA=1GiB", wait=False)
    dkv.delete_pods("dkv-0", "dkv-1", "dkv-2")
    dkv.wait_healthy()
