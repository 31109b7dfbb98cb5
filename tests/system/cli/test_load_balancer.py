"""`dkvctl status` and `dkvctl health` behind a load balancer."""

import json
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import count
from typing import Any

import pytest
from click.testing import CliRunner

from dkv.client import Client
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from dkv_services.admin.monitoring.member_list import fetch_member_list
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.cli.proxy import run_proxy


@pytest.fixture
def load_balancer(cluster: Cluster) -> Iterator[str]:
    """The address of a TCP proxy that distributes connections round-robin over running nodes."""
    counter = count()

    def choose_port() -> int:
        running = list(cluster.processes)
        return cluster.nodes[running[next(counter) % len(running)]].client_port

    with run_proxy(choose_port) as address:
        yield address


@pytest.fixture
def unreachable_addresses(cluster: Cluster) -> Iterator[dict[str, str]]:
    """Advertised client addresses that fail to resolve, refuse connections, and time out."""
    with ExitStack() as stack:
        # One connection fills the accept queue, so that further connection attempts hang.
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(listener.getsockname()))
        hanging_address = f"127.0.0.1:{listener.getsockname()[1]}"
        addresses = {"n1": "n1.dkv-peers.invalid:3000", "n2": "127.0.0.1:1", "n3": hanging_address}
        cluster.stop()
        cluster.start(advertise_nodes=",".join(f"{n}={a}" for n, a in addresses.items()))
        cluster.wait_serving()
        for name in cluster.names:
            with cluster.client(name) as kv:
                wait_until(partial(reports_addresses, kv, addresses), f"{name} knows the addresses")
        yield addresses


def reports_addresses(kv: Client, addresses: dict[str, str]) -> bool:
    """Return whether both the client's node and the leader report these client addresses."""
    views = kv.members(), fetch_member_list(kv)
    return all({m.name: m.client_address for m in v.members} == addresses for v in views)


def dkvctl(cluster: Cluster, load_balancer: str, *args: str) -> tuple[int, Any, str]:
    """Run a command, and return its exit code, parsed JSON output and standard error."""
    options = [
        f"--endpoint={load_balancer}",
        f"--certs={cluster.directory / 'certs'}",
        "-o",
        "json",
    ]
    result = CliRunner().invoke(cli, [*options, *args], catch_exceptions=False)
    return result.exit_code, json.loads(result.stdout), result.stderr


@pytest.mark.nightly
def test_health_of_unreachable_members_comes_from_the_leader(
    cluster: Cluster, load_balancer: str, unreachable_addresses: dict[str, str]
) -> None:
    leader = cluster.leader()
    code, rows, stderr = dkvctl(cluster, load_balancer, "status")
    assert code == Exit.OK, stderr
    assert {row["node"]: row["address"] for row in rows} == unreachable_addresses
    assert sorted(row["role"] for row in rows) == ["follower", "follower", "leader"]
    # dkvctl reaches only the one node to which the load balancer has connected it.
    assert sum(bool(row["unreachable_reason"]) for row in rows) == 2
    assert all(row["node"] in stderr for row in rows if row["unreachable_reason"])
    assert "showing the status reported by the leader" in stderr
    assert dkvctl(cluster, load_balancer, "health")[0] == Exit.OK

    follower = next(name for name in cluster.names if name != leader)
    cluster.kill(follower)
    code, rows, stderr = dkvctl(cluster, load_balancer, "status")
    assert (code, [r["node"] for r in rows if r["health"] != "ok"]) == (Exit.UNHEALTHY, [follower])
    assert follower in stderr
    code, health, stderr = dkvctl(cluster, load_balancer, "health")
    assert (code, health["healthy"]) == (Exit.UNHEALTHY, 2), stderr


def test_reachable_members_report_their_own_status(cluster: Cluster, load_balancer: str) -> None:
    code, rows, stderr = dkvctl(cluster, load_balancer, "status")
    assert (code, [row["address"] for row in rows]) == (Exit.OK, cluster.endpoints()), stderr
    # Only the member itself reports its applied index.
    assert None not in [row["applied_index"] for row in rows]


@pytest.mark.nightly
def test_down_members_are_reported_without_a_leader(cluster: Cluster, load_balancer: str) -> None:
    leader = cluster.leader()
    down = [leader, next(name for name in cluster.names if name != leader)]
    for name in down:
        cluster.kill(name)
    options = [f"--endpoint={load_balancer}", f"--certs={cluster.directory / 'certs'}"]
    health = CliRunner().invoke(cli, [*options, "health"])
    assert health.exit_code == Exit.UNHEALTHY
    assert all(f"{name}: " in health.stderr for name in down), health.stderr
    status = CliRunner().invoke(cli, [*options, "-o", "table", "status"])
    assert status.stdout.count("unreachable") == 2
    assert "DB SIZE" in status.stdout
