"""Clocks that are wrong after a machine boots, and are set only later."""

import time
from pathlib import Path

from dkv.security.issuing.authority import DAY_S
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.security.test_certificates import certify


def test_a_cluster_with_late_clocks_after_a_power_cut_serves(tmp_path: Path) -> None:
    """A clock that is two days late sees certificates that were made two days in the future."""
    with Cluster(tmp_path) as cluster:
        made_s = time.time() + 2 * DAY_S
        for name, role in (("n1", "node"), ("n2", "node"), ("writer", "writer")):
            certify(tmp_path / "certs", name, role, made_s + 10 * DAY_S)
        cluster.start()
        cluster.wait_serving("n3")
        with cluster.client(principal="writer") as kv:
            kv.put("k", "v")
        wait_until(lambda: "set the clock" in cluster.read_log("n1"), "it is logged")
