"""An idle secured cluster makes only the periodic requests that it needs.

A node's etcd port is the child process that serves etcd's API.
"""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import Request, urlopen

from prometheus_client.parser import text_string_to_metric_families

from tests.support.dashboard.process import Dashboard
from tests.support.etcd.secured import SecuredEtcdCluster
from tests.support.processes.ports import free_ports

NODES = 3
OBSERVE_S = 5
MAX_OBSERVATIONS = 4
# Requests per second in the whole cluster, by operation. Any other operation fails the test. A slow
# machine makes fewer requests, so it cannot exceed these.
MAX_RATES = {
    "present": NODES,  # authentication: the dashboard may still be opening its connections
    "members": 8 * NODES,  # the etcd ports and the dashboard track the leader
    "status": 2 * NODES,  # the dashboard's summary of each node
    "tail": 3 * NODES,  # the dashboard's log view: long polls that each lock renewal wakes
    "member_list": 2,
    "leases": 2,
    "list": 2,
    "access": 2,  # reads of the users and their permissions
    "renew": 2,  # the lock
    "watch": 2,  # long polls that time out
}


class MonitoredCluster(SecuredEtcdCluster):
    """A secured cluster whose nodes serve metrics."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, NODES)
        self._metrics_ports = dict(zip(self.names, free_ports(NODES), strict=True))

    def flags(self, name: str, **changes: str) -> list[str]:
        address = f"127.0.0.1:{self._metrics_ports[name]}"
        return super().flags(name, metrics_address=address, **changes)

    def request_counts(self) -> Counter[str]:
        """Return how many requests all nodes have served, by operation."""
        counts: Counter[str] = Counter()
        for port in self._metrics_ports.values():
            with urlopen(f"http://127.0.0.1:{port}/metrics") as response:
                families = text_string_to_metric_families(response.read().decode())
            [requests] = [family for family in families if family.name == "dkv_gateway_requests"]
            for sample in requests.samples:
                counts[sample.labels["op"]] += int(sample.value)
        return counts

    def observe_excess_requests(self) -> dict[str, int]:
        """Count requests for `OBSERVE_S`, and return the counts that exceed `MAX_RATES`."""
        start = time.monotonic()
        before = self.request_counts()
        time.sleep(OBSERVE_S)
        requests = self.request_counts() - before
        # A periodic request can fall on both ends of the interval.
        seconds = time.monotonic() - start + 1
        return {op: n for op, n in requests.items() if n > MAX_RATES.get(op, 0) * seconds}


def test_an_idle_cluster_makes_only_periodic_requests(tmp_path: Path) -> None:
    with MonitoredCluster(tmp_path) as cluster, cluster.serve().client() as kv:
        # Create the user "app" with the writer role.
        kv.access_user("app", "writer")
        secret = "the-secret-of-this-dashboard"
        with (
            ThreadPoolExecutor() as pool,
            Dashboard(cluster, secret=secret) as dashboard,
            urlopen(
                Request(
                    f"http://127.0.0.1:{dashboard.port}/api/stream",
                    headers={"X-Dkv-Secret": secret},
                )
            ),
            cluster.tls_grpc(cluster.certify("app")) as etcd,
            etcd.stream("Watch.Watch", 120, create_request={"key": b"config"}) as etcd_watch,
            kv.watch("config") as watch,
            kv.lock("job"),
        ):
            assert next(etcd_watch)["created"]
            event = pool.submit(next, iter(watch))
            # The clients may still be starting. Startup traffic stops, but a busy loop does not.
            for _ in range(MAX_OBSERVATIONS):
                excess = cluster.observe_excess_requests()
                if not excess:
                    break

            # The watches were quiet because they were waiting, not because they were broken.
            kv.put("config", "new")
            assert event.result().value == b"new"
            assert next(etcd_watch)["events"][0]["kv"]["value"] == b"new"

    assert not excess
