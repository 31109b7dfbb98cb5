"""A running node reloads renewed certificates without a signal."""

import shutil
import time
from pathlib import Path

from dkv._security.identity import load_certificate
from dkv._security.trust_file import load_trust
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until


def test_node_reloads_updated_kubernetes_secret(tmp_path: Path) -> None:
    """In a mounted Secret, each file links into `..data`, a symlink that is swapped on updates."""
    with Cluster(tmp_path, size=1) as cluster:
        certs = tmp_path / "certs"
        old_directory = tmp_path / "first"
        new_directory = tmp_path / "second"
        certs.rename(old_directory)
        certs.mkdir()
        (certs / "..data").symlink_to(old_directory)
        for file in old_directory.iterdir():
            (certs / file.name).symlink_to(f"..data/{file.name}")
        cluster.start()
        cluster.wait_serving()

        old_cert = load_certificate(
            old_directory / "n1.cert", load_trust(old_directory / "trust"), None, ("node",)
        )
        now_ms = time.time_ns() // 1_000_000
        new_cert = cluster.authority.certify("n1", old_cert.curve_key, "node", now_ms, 5)
        shutil.copytree(old_directory, new_directory)
        (new_directory / "n1.cert").write_bytes(new_cert.text)
        (certs / "..next").symlink_to(new_directory)
        (certs / "..next").replace(certs / "..data")

        with cluster.client("n1") as kv:

            def is_in_use() -> bool:
                [own] = [cert for cert in kv.status().node.certificates if cert.kind == "node"]
                return own.serial == new_cert.serial

            wait_until(is_in_use, "the renewed certificate is in use")
        assert cluster.stop() == {"n1": 0}
        # A failed reload would log that the previous certificates "not reloaded".
        assert "not reloaded" not in cluster.read_log("n1")
