"""A restore on hosts that lack each other's certificates, as after a member was replaced."""

import shutil
from pathlib import Path

import pytest

from dkv._errors import DkvError
from tests.support.processes.cluster import Cluster
from tests.support.processes.restore import restore, run_dkv


def test_missing_certificate_is_named_until_it_is_copied(cluster: Cluster, tmp_path: Path) -> None:
    backup = tmp_path / "backup.dkv"
    cluster.ctl("put key value")
    cluster.ctl(f"snapshot save {backup}")
    cluster.stop()
    for name in cluster.names:
        cluster.data_dir(name).rename(tmp_path / f"{name}.old")
    certs = shutil.copytree(cluster.certs, tmp_path / "incomplete")
    (certs / "n1.cert").unlink()

    options = ["--name=n3", f"--initial-cluster={cluster.format_members(cluster.names)}"]
    for command, source, flag in (
        ("restore", backup, "--data-dir"),
        ("recover", tmp_path / "n3.old", "--new-data-dir"),
    ):
        result = run_dkv(command, source, flag, tmp_path / command, f"--certs={certs}", *options)
        assert result.returncode != 0
        assert f"copy n1.cert to {certs}" in result.stderr
        assert {path.name for path in (tmp_path / command).iterdir()} == {
            ".gitignore",
            "lock",
            "unfinished",
        }

    # Like Compose's restore container, this one does not see the node's own certificate.
    result = restore(cluster, backup, "n1", f"--certs={certs}")
    assert result.returncode == 0, result.stderr
    cluster.options.append("--initial-cluster-state=existing")
    cluster.start("n1", "n2")
    cluster.start("n3", certs=str(certs))
    reason = "n3 cannot bootstrap the cluster: it has no certificate for n1; copy n1.cert"
    cluster.wait_for_log("n3", reason)
    with cluster.client("n3", timeout=2) as kv, pytest.raises(DkvError, match=reason):
        kv.count(b"")

    shutil.copy(cluster.certs / "n1.cert", certs)
    cluster.wait_serving()
    with cluster.client("n3") as kv:
        assert kv.count(b"") == 1
