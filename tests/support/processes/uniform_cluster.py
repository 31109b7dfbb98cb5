"""A test cluster whose nodes share one configuration, like the pods of a StatefulSet.

The nodes are named 1, 2, ..., so that `--host=127.0.0.{name}` gives each its own loopback address.
"""

import shutil
from http.client import HTTPException
from pathlib import Path

from dkv_services.admin.monitoring.member_list import fetch_member_list
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.processes.metrics import probe
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

INITIAL_MEMBERS = ("1", "2", "3")


def uniform_cluster(directory: Path) -> Cluster:
    """Return three initial members and two spare nodes, which all use the same ports."""
    options = ["--initial-cluster=1,2,3", "--host=127.0.0.{name}"]
    cluster = Cluster(directory, names=[*INITIAL_MEMBERS, "4", "5"], metrics=True, options=options)
    ports = free_ports(3)
    for name, node in cluster.nodes.items():
        node.host = f"127.0.0.{name}"
        node.peer_port, node.client_port, node.metrics_port = ports
    return cluster


def wait_unready(cluster: Cluster, name: str, reason: str) -> None:
    """Wait until the node's readiness check reports `reason`."""

    def reports_reason() -> bool:
        try:
            return reason in probe(cluster, name, "/readyz").body
        except OSError, HTTPException:  # The node is not listening yet, or restarts.
            return False

    wait_until(reports_reason, f"{name} reports {reason!r}")


def run_admin_op(cluster: Cluster, op: str, name: str) -> None:
    """Execute an admin operation, such as "member_add", for the member `name`."""
    Operator(cluster).execute(op, name=name)


def wait_voting(cluster: Cluster, *names: str) -> None:
    """Wait until these nodes are voters and serve the key "k", which the test must have put."""
    with cluster.client(*INITIAL_MEMBERS) as kv:

        def voters() -> set[str]:
            member_list = fetch_member_list(kv)
            members = () if member_list.change_pending else member_list.members
            return {m.name for m in members if m.role in ("voter", "leader")}

        for name in names:
            with cluster.client(name) as node_client:
                assert node_client.get("k") is not None
        wait_until(lambda: voters() >= set(names), f"{names} vote")


def wipe(cluster: Cluster, name: str) -> None:
    cluster.kill(name)
    shutil.rmtree(cluster.data_dir(name))


def list_archives(cluster: Cluster, name: str) -> list[str]:
    """Return the subdirectories to which the node moved its old data before it rejoined."""
    return sorted(path.name for path in cluster.data_dir(name).glob("former/*"))
