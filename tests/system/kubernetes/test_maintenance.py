"""An upgrade and its way back, and renewed certificates, as docs/kubernetes.md says."""

import json

import pytest

from dkv.release import CURRENT_RELEASE, FEATURE_LEVEL_3
from tests.system.compose.project import Missing
from tests.support.kubernetes.cluster import HERE
from tests.system.kubernetes.images import image_of_0_4_0
from tests.system.kubernetes.load import checked_load
from tests.system.kubernetes.namespace import INITIAL_MEMBERS, Namespace, eventually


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
    dkv.apply((HERE / "without_chart.yaml").read_text().replace("IMAGE", image))
    dkv.wait_rollout()


def _roll_out(dkv: Namespace, image: str, level_max: int) -> None:
    held = {"name": "DKV_FEATURE_LEVEL_MAX", "value": str(level_max)}
    pod = {"spec": {"containers": [{"name": "dkv", "image": image, "env": [held]}]}}
    dkv.kubectl("patch", "statefulset/dkv", "--patch", json.dumps({"spec": {"template": pod}}))
    dkv.wait_rollout()


def _releases(dkv: Namespace) -> list[tuple[int, str]]:
    """The cluster's feature level and the node's version, as each node says."""
    return [(row["level"], row["version"]) for row in dkv.status().values()]


def test_an_upgrade_from_0_4_0_can_be_undone_while_the_level_is_held(dkv: Namespace) -> None:
    try:
        older = image_of_0_4_0(dkv.cluster)
    except Missing as missing:
        pytest.skip(str(missing))
    _install_without_chart(dkv, older)
    with checked_load(dkv) as load:
        with load.step("the upgrade, with the level held"):
            _roll_out(dkv, dkv.image, FEATURE_LEVEL_3)
        assert _releases(dkv) == [(FEATURE_LEVEL_3, CURRENT_RELEASE.version)] * 3
        with load.step("back to 0.4.0"):
            dkv.kubectl("rollout", "undo", "statefulset/dkv")
            dkv.wait_rollout()
        assert _releases(dkv) == [(FEATURE_LEVEL_3, "0.4.0")] * 3
        with load.step("the upgrade again, and the level rises"):
            _roll_out(dkv, dkv.image, CURRENT_RELEASE.level)
            eventually(lambda: _releases(dkv) == [CURRENT_RELEASE] * 3, "the level has risen")
    assert load.failed_puts() == []


def test_renewed_certificates_are_used_without_a_restart(dkv: Namespace) -> None:
    def ends() -> dict[tuple[str, str], int]:
        rows = dkv.status().items()
        found = {(n, what): at for n, row in rows for what, at in row["certificate_ends"].items()}
        return {key: at for key, at in found.items() if key[1].startswith("/certs/")}

    dkv.install()
    uids = [dkv.uid(pod) for pod in INITIAL_MEMBERS]
    before = ends()
    assert len(before) == 2 * len(INITIAL_MEMBERS), "each node has its own and the server's"
    with checked_load(dkv) as load, load.step("the nodes use renewed certificates"):
        dkv.ctl_outside("certs", "renew", "--days", "1000", "server", "admin", *INITIAL_MEMBERS)
        dkv.apply_secrets()
        eventually(lambda: all(at > before[key] for key, at in ends().items()), "all end later")
    assert [(dkv.uid(pod), dkv.restarts(pod)) for pod in INITIAL_MEMBERS] == [
        (uid, 0) for uid in uids
    ]
    assert load.failed_puts() == []
