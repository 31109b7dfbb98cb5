"""A test cluster whose nodes share one configuration, like the pods of a StatefulSet.

The nodes are named 1, 2, ..., so that `--host=127.0.0.{name}` gives each its own loopback address.
"""

import shutil
from http.client import HTTPException
from pathlib import Path

from tests.support.processes.cluster import Cluster, issue
from tests.support.processes.membership import Operator
from tests.support.processes.metrics_cluster import HttpResponse, http_get
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

INITIAL_MEMBERS = ("1", "2", "3")


class UniformCluster(Cluster):
    """Three initial members and two spare nodes, differing only in name, directory and address."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, size=1)
        self.names = [*INITIAL_MEMBERS, "4", "5"]
        peer_port, client_port, self.metrics_port = free_ports(3)
        self.hosts = {name: f"127.0.0.{name}" for name in self.names}
        self.peer_ports = dict.fromkeys(self.names, peer_port)
        self.client_ports = dict.fromkeys(self.names, client_port)
        for name in self.names:
            issue(self.authority, directory / "certs", name, "node")

    def flags(self, name: str, **_overrides: str) -> list[str]:
        return [
            "--initial-cluster=1,2,3",
            "--host=127.0.0.{name}",
            f"--certs={self.directory / 'certs'}",
            f"--name={name}",
            f"--data-dir={self.data_dir(name)}",
            f"--listen-peer-address={self.hosts[name]}:{self.peer_ports[name]}",
            f"--listen-client-address={self.hosts[name]}:{self.client_ports[name]}",
            f"--metrics-address={self.hosts[name]}:{self.metrics_port}",
        ]

    def probe(self, name: str, path: str) -> HttpResponse:
        """Request a health check. The status is 0 if the node is not listening or restarts."""
        try:
            return http_get(self.hosts[name], self.metrics_port, path)
        except (OSError, HTTPException):
            return HttpResponse(0, "")

    def wait_unready(self, name: str, reason: str) -> None:
        """Wait until the node's readiness check reports `reason`."""
        wait_until(lambda: reason in self.probe(name, "/readyz").body, f"{name} reports {reason!r}")

    def run_admin_op(self, op: str, name: str) -> None:
        """Execute an admin operation, such as "member_add", for the member `name`."""
        Operator(self).execute(op, name=name)

    def wait_voting(self, *names: str) -> None:
        """Wait until these nodes are voters and serve the key "k", which the test must have put."""
        with self.client(*INITIAL_MEMBERS) as kv:

            def voters() -> set[str]:
                member_list = kv.execute("member_list")
                # "pending" means that a membership change is not committed yet.
                members = () if member_list["pending"] else member_list["members"]
                return {m["name"] for m in members if m["role"] in ("voter", "leader")}

            for name in names:
                with self.client(name) as node_client:
                    assert node_client.get("k") is not None
            wait_until(lambda: voters() >= set(names), f"{names} vote")

    def wipe(self, name: str) -> None:
        self.kill(name)
        shutil.rmtree(self.data_dir(name))

    def list_archives(self, name: str) -> list[str]:
        """Return the subdirectories to which the node moved its old data before it rejoined."""
        return sorted(path.name for path in self.data_dir(name).glob("former/*"))
