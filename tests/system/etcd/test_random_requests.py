"""The port and a real etcd get the same random requests, and must give the same answers."""

from pathlib import Path
from typing import Any

import pytest

from dkv.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient
from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.messages import MessageDict
from tests.system.etcd.random_requests import LEASES, RandomRequests
from tests.system.etcd.real_etcd import real_etcd


def answer(server: GrpcClient, method: str, request: MessageDict) -> Any:
    """Return the reply without what names the server, or the error."""
    try:
        reply = server(f"KV.{method}", **request)
    except EtcdError as error:
        return error.code, error.message
    return reply | {"header": reply["header"]["revision"]}


@pytest.mark.parametrize(
    ("seed", "count"),
    [(1, 500), pytest.param(2, 30_000, marks=[pytest.mark.long, pytest.mark.timeout(1800)])],
)
def test_the_port_answers_as_etcd_does(
    seed: int, count: int, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    with real_etcd(tmp_path / "etcd") as address, GrpcClient(address) as etcd:
        own: EtcdCluster = request.getfixturevalue("own")  # only if the test is not skipped
        with own.grpc() as port:
            for lease in LEASES:
                for server in etcd, port:
                    server("Lease.LeaseGrant", ID=lease, TTL=100_000)
            requests = RandomRequests(seed)
            for number in range(count):
                drawn = requests.draw()
                expected = answer(etcd, *drawn)
                assert answer(port, *drawn) == expected, f"request {number}: {drawn}"
                if isinstance(expected, dict):
                    requests.revision = expected["header"]
    assert requests.revision > count // 4  # many requests were valid, and changed something
