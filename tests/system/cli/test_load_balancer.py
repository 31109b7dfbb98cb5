"""`dkvctl status` and `health` through one address, behind which any member may answer."""

import json
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Any

import pytest
from click.testing import CliRunner

from dkv.client import Client
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until


@pytest.fixture
def service(cluster: Cluster) -> Iterator[str]:
    """The address of a load balancer. Each connection goes to the next node that runs."""
    turns = count()

    class Relay(BaseRequestHandler):
        def handle(self) -> None:
            running = list(cluster.processes)
            port = cluster.client_ports[running[next(turns) % len(running)]]
            with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as node:
                other = {node: self.request, self.request: node}
                while data := (ready := select.select(other, (), ())[0][0]).recv(65_536):
                    other[ready].sendall(data)

    with ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"127.0.0.1:{server.server_address[1]}"
        server.shutdown()


@pytest.fixture
def inner(cluster: Cluster) -> Iterator[dict[str, str]]:
    """The addresses that the members advertise: one is unknown, one refuses, one never answers."""
    with ExitStack() as stack:
        full = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        stack.enter_context(socket.create_connection(full.getsockname()))
        silent = f"127.0.0.1:{full.getsockname()[1]}"
        addresses = {"n1": "n1.dkv-peers.invalid:3000", "n2": "127.0.0.1:1", "n3": silent}
        cluster.stop()
        cluster.start(advertise_nodes=",".join(f"{n}={a}" for n, a in addresses.items()))
        cluster.wait_serving()
        for name in cluster.names:
            with cluster.client(name) as kv:
                wait_until(partial(knows, kv, addresses), f"{name} knows the addresses")
        yield addresses


def knows(kv: Client, addresses: dict[str, str]) -> bool:
    """Whether both this node and the leader name these addresses."""
    views = kv.members(), kv.execute("member_list")
    return all({m["name"]: m["client_address"] for m in v["members"]} == addresses for v in views)


def dkvctl(cluster: Cluster, service: str, *words: str) -> tuple[int, Any, str]:
    shared = [f"--endpoint={service}", f"--certs={cluster.directory / 'certs'}", "-o", "json"]
    done = CliRunner().invoke(cli, [*shared, *words], catch_exceptions=False)
    return done.exit_code, json.loads(done.stdout), done.stderr


def test_members_out_of_reach_are_healthy_until_one_dies(
    cluster: Cluster, service: str, inner: dict[str, str]
) -> None:
    leader = cluster.leader()
    code, rows, said = dkvctl(cluster, service, "status")
    assert code == Exit.DONE, said
    assert {row["node"]: row["address"] for row in rows} == inner
    assert sorted(row["role"] for row in rows) == ["follower", "follower", "leader"]
    assert sum(bool(row["out_of_reach"]) for row in rows) == 2
    assert "this is what the leader reports" in said
    assert dkvctl(cluster, service, "health")[0] == Exit.DONE

    dead = next(name for name in cluster.names if name != leader)
    cluster.kill(dead)
    code, rows, said = dkvctl(cluster, service, "status")
    assert (code, [r["node"] for r in rows if r["health"] != "ok"]) == (Exit.UNHEALTHY, [dead])
    assert f"{dead} is silent" in said
    code, found, said = dkvctl(cluster, service, "health")
    assert (code, found["alive"]) == (Exit.UNHEALTHY, 2), said


def test_members_within_reach_all_answer_themselves(cluster: Cluster, service: str) -> None:
    code, rows, said = dkvctl(cluster, service, "status")
    assert (code, [row["address"] for row in rows]) == (Exit.DONE, cluster.endpoints()), said
    assert None not in [row["applied"] for row in rows]
