"""A cluster starts even if the system clock is wrong after a reboot."""

import time
from pathlib import Path

from dkv_services.certs.authority import DAY_S
from tests.support.processes.certificates import reissue_certificate
from tests.support.processes.cluster import Cluster


def test_cluster_serves_when_clocks_are_behind(tmp_path: Path) -> None:
    """Certificates issued two days in the future simulate clocks that are two days behind."""
    with Cluster(tmp_path) as cluster:
        issued_at_s = time.time() + 2 * DAY_S
        for name, role in (("n1", "node"), ("n2", "node"), ("writer", "writer")):
            # The last argument is the expiry, and the certificate is valid for ten days.
            reissue_certificate(tmp_path / "certs", name, role, issued_at_s + 10 * DAY_S)
        cluster.start()
        cluster.wait_serving("n3")
        with cluster.client(principal="writer") as kv:
            kv.put("k", "v")
        cluster.wait_for_log("n1", "system clock")
