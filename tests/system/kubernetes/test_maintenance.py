"""Upgrade, rollback, certificate renewal and CA rotation, as described in docs/kubernetes.md."""

import json
from functools import partial
from pathlib import Path

from dkv._release import CURRENT_RELEASE
from tests.support.compatibility.next_release import NEXT
from tests.support.external.external_commands import eventually
from tests.system.kubernetes.images import build_next_image
from tests.system.kubernetes.namespace import INITIAL_MEMBERS, Namespace


def _install_without_chart(dkv: Namespace, image: str) -> None:
    dkv.apply_secrets()
    files = [
        "trust",
        *(f"{n}.{kind}" for n in ("server", *INITIAL_MEMBERS) for kind in ("cert", "key")),
    ]
    dkv.kubectl(
        "create", "secret", "generic", "dkv-nodes", *(f"--from-file=certs/{f}" for f in files)
    )
    dkv.start_client()
    manifest = Path(__file__).with_name("without_chart.yaml").read_text()
    dkv.apply(manifest.replace("IMAGE", image))
    dkv.wait_rollout()


def _roll_out(dkv: Namespace, image: str, max_level: int) -> None:
    variable = {"name": "DKV_FEATURE_LEVEL_MAX", "value": str(max_level)}
    pod = {"spec": {"containers": [{"name": "dkv", "image": image, "env": [variable]}]}}
    dkv.kubectl("patch", "statefulset/dkv", "--patch", json.dumps({"spec": {"template": pod}}))
    dkv.wait_rollout()


def _releases(dkv: Namespace) -> list[tuple[int, str]]:
    """Return the feature level and the version that each node reports."""
    return [(row["feature_level"], row["version"]) for row in dkv.status().values()]


def test_upgrade_can_be_rolled_back_while_feature_level_is_capped(
    dkv: Namespace,
) -> None:
    next_image = build_next_image(dkv.cluster)
    _install_without_chart(dkv, dkv.image)
    with dkv.workload() as workload:
        with workload.step("the upgrade, with the feature level capped"):
            _roll_out(dkv, next_image, CURRENT_RELEASE.level)
        assert _releases(dkv) == [(CURRENT_RELEASE.level, NEXT.version)] * 3
        with workload.step("the rollback"):
            dkv.kubectl("rollout", "undo", "statefulset/dkv")
            dkv.wait_rollout()
        assert _releases(dkv) == [CURRENT_RELEASE] * 3
        with workload.step("the upgrade again, and the level rises"):
            _roll_out(dkv, next_image, NEXT.level)
            eventually(lambda: _releases(dkv) == [NEXT] * 3, "the level has risen")
    assert workload.report.errors == []


def test_renewed_certificates_are_used_without_a_restart(dkv: Namespace) -> None:
    def read_expiry_times() -> dict[tuple[str, str], int]:
        return {
            (node, cert["kind"]): cert["expires_at_ms"]
            for node, row in dkv.status().items()
            for cert in row["certificates"]
            if cert["kind"] in ("node", "server")
        }

    dkv.install()
    uids = [dkv.uid(pod) for pod in INITIAL_MEMBERS]
    before = read_expiry_times()
    assert len(before) == 2 * len(INITIAL_MEMBERS), "each node has a peer and a server certificate"
    with dkv.workload() as workload, workload.step("the nodes use renewed certificates"):
        # Run dkvctl on this machine, which has the CA key, rather than in a pod.
        dkv.ctl_outside("certs", "renew", "--days", "1000", "server", "admin", *INITIAL_MEMBERS)
        dkv.apply_secrets()
        eventually(
            lambda: all(expiry > before[key] for key, expiry in read_expiry_times().items()),
            "all certificates expire later",
        )
    assert [(dkv.uid(pod), dkv.restarts(pod)) for pod in INITIAL_MEMBERS] == [
        (uid, 0) for uid in uids
    ]
    assert workload.report.errors == []


def test_the_ca_rotates_under_load(dkv: Namespace) -> None:
    def apply_secrets() -> None:
        dkv.apply(dkv.ctl_outside("certs", "kubernetes", "--etcd", "--namespace", dkv.name))

    def list_issuers() -> set[str]:
        return {cert["issuer"] for row in dkv.status().values() for cert in row["certificates"]}

    def rotate(step: str) -> str:
        (dkv.directory / "status.json").write_text(dkv.ctl("certs", "status", "-o", "json"))
        return dkv.ctl_outside("certs", "rotate", step, "--status", "status.json")

    apply_secrets()
    dkv.install("etcd.enabled=true")
    [old] = list_issuers()
    with dkv.workload() as workload:
        for step in ("start", "clients", "nodes", "finish"):
            with workload.step(f"certs rotate {step}"):
                eventually(partial(rotate, step), f"{step} is allowed")
                apply_secrets()
                # A change to a pod makes the kubelet update its Secrets at once.
                dkv.kubectl("annotate", "pods", "--all", "--overwrite", f"rotation={step}")
                if step == "nodes":
                    dkv.kubectl("rollout", "restart", "statefulset/dkv")
                    dkv.wait_rollout()
        eventually(lambda: old not in list_issuers(), "the old CA is retired")
    assert len(list_issuers()) == 1
    assert workload.report.errors == []
