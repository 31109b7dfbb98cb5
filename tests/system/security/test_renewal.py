"""A running node finds renewed certificates by itself."""

import shutil
import time
from pathlib import Path

from dkv.security.identity import load_certificate
from dkv.security.trust_file import load_trust
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until


def test_a_node_follows_the_link_that_kubernetes_swaps_in_a_mounted_secret(tmp_path: Path) -> None:
    """Each file is a link into `..data`, which is a link to the folder of the present version."""
    with Cluster(tmp_path, size=1) as cluster:
        certs = tmp_path / "certs"
        first = tmp_path / "first"
        second = tmp_path / "second"
        certs.rename(first)
        certs.mkdir()
        (certs / "..data").symlink_to(first)
        for file in first.iterdir():
            (certs / file.name).symlink_to(f"..data/{file.name}")
        cluster.start()
        cluster.wait_serving()

        old = load_certificate(first / "n1.cert", load_trust(first / "trust"), None, ("node",))
        now_ms = time.time_ns() // 1_000_000
        renewed = cluster.authority.certify("n1", old.curve_key, "node", now_ms, 5)
        shutil.copytree(first, second)
        (second / "n1.cert").write_bytes(renewed.text)
        (certs / "..next").symlink_to(second)
        (certs / "..next").replace(certs / "..data")

        with cluster.client("n1") as kv:

            def is_in_use() -> bool:
                ends = kv.status()["node"]["certificate_ends"]
                return bool(ends[str(certs / "n1.cert")] == renewed.not_after * 1_000)

            wait_until(is_in_use, "the renewed certificate is in use")
        assert cluster.stop() == {"n1": 0}
        assert "stay in use" not in cluster.read_log("n1")
