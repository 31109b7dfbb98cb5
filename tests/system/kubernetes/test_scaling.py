"""Scaling with Helm changes the membership. `kubectl scale` changes only the number of pods."""

import json

from tests.system.kubernetes.namespace import INITIAL_MEMBERS, Namespace


def _voters(dkv: Namespace) -> list[str]:
    members = [json.loads(line) for line in dkv.ctl("member", "list", "-o", "jsonl").splitlines()]
    assert {member["role"] for member in members} == {"leader", "voter"}
    return sorted(member["name"] for member in members)


def test_helm_scales_up_and_down_and_reuses_volumes(dkv: Namespace) -> None:
    dkv.install()
    volumes = set()
    with dkv.workload() as workload:
        for replicas in (5, 3, 5):
            with workload.step(f"helm upgrade --set replicas={replicas}"):
                dkv.upgrade(f"replicas={replicas}")
            assert _voters(dkv) == [f"dkv-{n}" for n in range(replicas)]
            dkv.wait_healthy()
            volumes.add(dkv.get("pvc", "data-dkv-4")["spec"]["volumeName"])
    assert len(volumes) == 1
    assert workload.report.errors == []


def test_kubectl_scale_leaves_membership_unchanged(dkv: Namespace) -> None:
    dkv.install()
    with dkv.workload() as workload:
        with workload.step("kubectl scale --replicas=2"):
            dkv.kubectl("scale", "statefulset/dkv", "--replicas=2")
            dkv.kubectl("wait", "--for=delete", "pod/dkv-2", "--timeout=120s")
        assert _voters(dkv) == list(INITIAL_MEMBERS)
        with workload.step("kubectl scale --replicas=3"):
            dkv.kubectl("scale", "statefulset/dkv", "--replicas=3")
            dkv.wait_rollout()
    assert _voters(dkv) == list(INITIAL_MEMBERS)
    assert workload.report.errors == []
