"""Large calls and open streams do not hold up the other calls on their connection.

Each test also runs through the proxies. A proxy has limited buffers for each connection, so a
stream that the port does not read can block the others, although it would not without the proxy.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.support.etcd.clients import Endpoint, GrpcClient
from tests.support.etcd.proxies import also_through_proxies
from tests.support.processes.cluster import Cluster

pytestmark = [pytest.mark.nightly, also_through_proxies]

VALUE = bytes(range(250)) * 4_400  # 1.1 MB, which exceeds nginx's default limit for a request.
_TTL_S = 600
_TIMEOUT_S = 300


@pytest.fixture
def endpoint(tls_node: Cluster, route_to: Callable[[Cluster], Endpoint]) -> Endpoint:
    return route_to(tls_node)


def b64(data: bytes) -> str:
    return b64encode(data).decode()


def key_range(prefix: bytes) -> dict[str, bytes]:
    return {"key": prefix, "range_end": prefix + b"\xff"}


def store_values(etcd: GrpcClient, prefix: bytes, count: int) -> None:
    for number in range(count):
        etcd("KV.Put", key=prefix + b"%d" % number, value=VALUE)


def count_intact_values(etcd: GrpcClient, prefix: bytes) -> int:
    return sum(
        kv["value"] == VALUE for kv in etcd("KV.Range", _TIMEOUT_S, **key_range(prefix))["kvs"]
    )


def run_beside_small_calls[T](
    etcd: GrpcClient, prefix: bytes, large_call: Callable[[int], T], count: int
) -> list[T]:
    """Run `count` large calls at once, and return their results.

    Until they have ended, check that `etcd` can renew a lease, and put, watch and get a small key.
    """
    key = b"small" + prefix
    lease = etcd("Lease.LeaseGrant", TTL=_TTL_S)["ID"]
    with (
        etcd.stream("Lease.LeaseKeepAlive", _TIMEOUT_S) as renewals,
        etcd.stream("Watch.Watch", _TIMEOUT_S, create_request={"key": key}) as events,
        ThreadPoolExecutor(count) as pool,
    ):
        assert next(events)["created"]
        calls = [pool.submit(large_call, number) for number in range(count)]
        while True:
            renewals.send(ID=lease)
            revision = etcd("KV.Put", key=key, lease=lease)["header"]["revision"]
            assert etcd("KV.Range", key=key)["kvs"][0]["mod_revision"] == revision
            assert next(events)["events"][0]["kv"]["mod_revision"] == revision
            assert next(renewals)["TTL"] == _TTL_S
            if all(call.done() for call in calls):
                return [call.result() for call in calls]


def test_concurrent_large_puts(endpoint: Endpoint, prefix: bytes) -> None:
    def put(number: int) -> None:
        etcd("KV.Put", _TIMEOUT_S, key=prefix + b"%d" % number, value=VALUE)

    with endpoint.grpc() as etcd:
        run_beside_small_calls(etcd, prefix, put, 40)
        assert count_intact_values(etcd, prefix) == 40


def test_concurrent_large_json_puts(endpoint: Endpoint, prefix: bytes) -> None:
    """Each put has its own connection, but a proxy may combine them into one."""

    def put(number: int) -> int:
        request = {"key": b64(prefix + b"%d" % number), "value": b64(VALUE)}
        with endpoint.json() as gateway:
            return gateway("/v3/kv/put", request)[0]

    with endpoint.grpc() as etcd:
        assert run_beside_small_calls(etcd, prefix, put, 40) == [200] * 40
        assert count_intact_values(etcd, prefix) == 40


def test_concurrent_large_ranges(endpoint: Endpoint, prefix: bytes) -> None:
    with endpoint.grpc() as etcd:
        store_values(etcd, prefix, 10)
        # Together, the responses exceed the port's memory limit.
        counts = run_beside_small_calls(
            etcd, prefix, lambda _: count_intact_values(etcd, prefix), 60
        )
    assert counts == [10] * 60


def test_concurrent_large_json_ranges(endpoint: Endpoint, prefix: bytes) -> None:
    def read(_number: int) -> int:
        request = {field: b64(key) for field, key in key_range(prefix).items()}
        with endpoint.json() as gateway:
            status, response = gateway("/v3/kv/range", request)
        assert status == 200, response
        return sum(b64decode(kv["value"]) == VALUE for kv in response["kvs"])

    with endpoint.grpc() as etcd:
        store_values(etcd, prefix, 5)
        assert run_beside_small_calls(etcd, prefix, read, 10) == [5] * 10


def test_watches_replay_large_events(endpoint: Endpoint, prefix: bytes) -> None:
    def watch_with_grpc() -> list[bytes]:
        values: list[bytes] = []
        create = {**key_range(prefix), "start_revision": first_revision}
        with etcd.stream("Watch.Watch", _TIMEOUT_S, create_request=create) as responses:
            while len(values) < 10:
                values += [event["kv"]["value"] for event in next(responses).get("events", [])]
        return values

    def watch_with_json() -> list[bytes]:
        values: list[bytes] = []
        create = {field: b64(key) for field, key in key_range(prefix).items()}
        create["start_revision"] = str(first_revision)
        with endpoint.json() as gateway:
            lines = gateway.open("/v3/watch", {"create_request": create})
            while len(values) < 10:
                events = json.loads(next(lines))["result"].get("events", [])
                values += [b64decode(event["kv"]["value"]) for event in events]
        return values

    def watch(number: int) -> int:
        return (watch_with_grpc() if number % 4 else watch_with_json()).count(VALUE)

    with endpoint.grpc() as etcd:
        first_revision = etcd("KV.Range", key=prefix)["header"]["revision"] + 1
        store_values(etcd, prefix, 10)
        assert run_beside_small_calls(etcd, prefix, watch, 20) == [10] * 20


def test_many_watch_and_renewal_streams(endpoint: Endpoint, prefix: bytes) -> None:
    count = 150  # Of each kind. By default, the proxies allow fewer streams on a connection.
    with endpoint.grpc() as etcd, ExitStack() as stack:
        lease = etcd("Lease.LeaseGrant", TTL=_TTL_S)["ID"]
        watches, renewals = [], []
        for _ in range(count):
            watch = etcd.stream("Watch.Watch", create_request={"key": prefix})
            watches.append(stack.enter_context(watch))
            assert next(watch)["created"]
            renewals.append(stack.enter_context(etcd.stream("Lease.LeaseKeepAlive", ID=lease)))
        assert [next(stream)["TTL"] for stream in renewals] == [_TTL_S] * count
        etcd("KV.Put", key=prefix, value=b"v")
        assert [next(stream)["events"][0]["kv"]["value"] for stream in watches] == [b"v"] * count
