"""Differential test: the etcd port and a real etcd must respond alike to random requests.

A node's etcd port is the child process that serves etcd's API.
"""

from pathlib import Path
from typing import Any

import pytest

from dkv.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.messages import MessageDict
from tests.system.etcd.random_requests import LEASES, RandomRequests
from tests.system.etcd.real_etcd import real_etcd


def send(client: GrpcClient, method: str, request: MessageDict) -> Any:
    """Return the response with its header reduced to the revision, or the error."""
    try:
        reply = client(f"KV.{method}", **request)
    except EtcdError as error:
        return error.code, error.message
    return reply | {"header": reply["header"]["revision"]}


@pytest.mark.parametrize(
    ("seed", "count"),
    [(1, 500), pytest.param(2, 30_000, marks=[pytest.mark.long, pytest.mark.timeout(1800)])],
)
def test_responses_match_real_etcd(
    seed: int, count: int, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    with real_etcd(tmp_path / "etcd") as address, GrpcClient(address) as etcd:
        # Request the fixture late, so that no node is started if the test is skipped.
        fresh_node: EtcdCluster = request.getfixturevalue("fresh_node")
        with fresh_node.grpc() as dkv:
            for lease in LEASES:
                for client in etcd, dkv:
                    client("Lease.LeaseGrant", ID=lease, TTL=100_000)
            requests = RandomRequests(seed)
            for number in range(count):
                method, body = requests.generate()
                expected = send(etcd, method, body)
                assert send(dkv, method, body) == expected, f"request {number}: {method} {body}"
                if isinstance(expected, dict):
                    requests.revision = expected["header"]
    assert requests.revision > count // 4  # many requests were valid, and changed something
