"""Large responses and events wait for the etcd port's memory, and stay within its limit."""

from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import islice
from mmap import PAGESIZE
from pathlib import Path

import pytest

from dkv._limits import MIB
from dkv_services.etcd.errors import OK, RESOURCE_EXHAUSTED, EtcdError
from dkv_services.etcd.limits import ETCD_DEFAULT_MEMORY_BYTES, ETCD_MIN_MEMORY_BYTES
from tests.support.etcd import raw
from tests.support.etcd.clients import Endpoint
from tests.support.etcd.proxies import also_through_proxies
from tests.support.host.platforms import IS_LINUX
from tests.support.processes.cluster import Cluster
from tests.support.processes.memory import MemoryMonitor
from tests.support.processes.metrics import read_metric
from tests.support.waiting import wait_until

pytestmark = pytest.mark.nightly

VALUE = bytes(1_000_000)
PREFIX = {"key": b"big/", "range_end": b"big0"}
_TIMEOUT_S = 300


@pytest.fixture
def small_node(tmp_path: Path) -> Iterator[Cluster]:
    """A node with the lowest memory limit."""
    options = [f"--etcd-memory-max={ETCD_MIN_MEMORY_BYTES}"]
    with Cluster(tmp_path, 1, secure=False, etcd="http", metrics=True, options=options) as cluster:
        yield cluster.serve()


def store_values(node: Cluster, count: int) -> None:
    with node.client() as kv:
        for number in range(count):
            kv.put(b"big/%d" % number, VALUE)


@pytest.mark.parametrize(("clients", "values"), [(1, 260), (60, 10)])
def test_concurrent_large_reads_succeed(fresh_node: Cluster, clients: int, values: int) -> None:
    def read(_client: int) -> int:
        return len(etcd("KV.Range", timeout=_TIMEOUT_S, **PREFIX)["kvs"])

    store_values(fresh_node, values)
    memory = MemoryMonitor(fresh_node.etcd.pid())
    with fresh_node.etcd.grpc() as etcd, ThreadPoolExecutor(clients) as pool:
        assert set(pool.map(read, range(clients))) == {values}
    assert memory.peak_growth_mib < ETCD_DEFAULT_MEMORY_BYTES / MIB


def test_reads_wait_for_a_slow_client_but_renewals_do_not(small_node: Cluster) -> None:
    store_values(small_node, 1)
    count = 200  # These responses exceed the limit.
    body = raw.encode_request("KV.Range", {"key": b"big/0"})
    calls = b"".join(raw.call(2 * i + 1, raw.header_block("KV.Range"), body) for i in range(count))
    memory = MemoryMonitor(small_node.etcd.pid())
    opening = raw.PREFACE + raw.ZERO_STREAM_WINDOW + calls
    with raw.connect(small_node.etcd.address(), opening) as slow, small_node.etcd.grpc() as etcd:
        wait_until(lambda: memory.peak_growth_mib > 90, "the responses fill the memory")
        lease = etcd("Lease.LeaseGrant", TTL=60)["ID"]
        with etcd.stream("Lease.LeaseKeepAlive", ID=lease) as renewals:
            assert next(renewals)["TTL"] == 60
        assert "kvs" not in etcd("KV.Range", key=b"small")
        slow.sendall(raw.OPEN_WINDOWS)
        statuses = [trailers["grpc-status"] for trailers in islice(raw.read_trailers(slow), count)]
    # The first calls are evicted if their responses have been unread for long.
    assert (statuses[-1], {*statuses} <= {"0", str(RESOURCE_EXHAUSTED)}) == ("0", True)


@pytest.mark.parametrize("protocol", ["grpc", "json"])
def test_stalled_readers_make_way_for_a_large_read(small_node: Cluster, protocol: str) -> None:
    store_values(small_node, 50)
    request = b'{"key": "YmlnLw==", "range_end": "YmlnMA=="}'
    opening = b"POST /v3/kv/range HTTP/1.1\r\nHost: h\r\nContent-Length: 44\r\n\r\n" + request
    if protocol == "grpc":
        body = raw.encode_request("KV.Range", PREFIX)
        opening = raw.PREFACE + raw.call(1, raw.header_block("KV.Range"), body)
    with raw.connect(small_node.etcd.address(), opening) as stalled, small_node.etcd.grpc() as etcd:
        received_bytes = 0
        while received_bytes < 10_000:
            received_bytes += len(stalled.recv(10_000))
        assert len(etcd("KV.Range", timeout=_TIMEOUT_S, **PREFIX)["kvs"]) == 50
    small_node.wait_for_log("n1", "the client is too slow")


def test_many_watch_streams_do_not_block_their_connection(fresh_node: Cluster) -> None:
    with fresh_node.etcd.grpc() as etcd, ExitStack() as stack:
        for _ in range(1_100):
            stream = etcd.stream("Watch.Watch", _TIMEOUT_S, create_request=PREFIX)
            assert next(stack.enter_context(stream))["created"]
        assert "kvs" not in etcd("KV.Range", key=b"k")


def test_oversized_response_is_reported(small_node: Cluster) -> None:
    store_values(small_node, 68)
    with small_node.etcd.grpc() as etcd, small_node.etcd.json() as gateway:
        with pytest.raises(EtcdError, match=r"limit of 64 MiB.*--etcd-memory-max"):
            etcd("KV.Range", **PREFIX)
        request = {"key": "YmlnLw==", "range_end": "YmlnMA=="}
        assert gateway("/v3/kv/range", request)[0] == 429
        assert len(gateway("/v3/kv/range", {**request, "limit": 67})[1]["kvs"]) == 67
    small_node.wait_for_log("n1", "raise --etcd-memory-max")
    wait_until(
        lambda: read_metric(small_node, "n1", "dkv_etcd_oversized_responses_total") == 2,
        "both calls are counted",
    )


@pytest.mark.parametrize("start_revision", [0, 2], ids=["live", "from history"])
def test_large_event_reaches_all_streams(small_node: Cluster, start_revision: int) -> None:
    create = {**PREFIX, "start_revision": start_revision}
    store_values(small_node, 1)
    with small_node.etcd.grpc() as etcd, ExitStack() as stack, ThreadPoolExecutor(200) as pool:
        responses = []
        for _ in range(200):
            stream = stack.enter_context(
                etcd.stream("Watch.Watch", _TIMEOUT_S, create_request=create)
            )
            assert next(stream)["created"]
            responses.append(pool.submit(stream.__next__))
        store_values(small_node, 1)
        assert all(response.result()["events"][0]["kv"]["value"] == VALUE for response in responses)


@pytest.mark.skipif(not IS_LINUX, reason="needs /proc")
def test_memory_metric_includes_the_port(small_node: Cluster) -> None:
    pids = (small_node.processes["n1"].pid, small_node.etcd.pid())
    pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    reported = read_metric(small_node, "n1", "process_resident_memory_bytes")
    assert reported == pytest.approx(pages * PAGESIZE, rel=0.1)


@also_through_proxies
@pytest.mark.parametrize("protocol", ["grpc", "json"])
@pytest.mark.parametrize("count", [60, 200], ids=["within the limit", "beyond it"])
def test_concurrent_large_writes_succeed_or_are_refused(
    small_node: Cluster, route_to: Callable[[Cluster], Endpoint], protocol: str, count: int
) -> None:
    def write_with_grpc(key: bytes) -> int:
        try:
            etcd("KV.Put", timeout=_TIMEOUT_S, key=key, value=VALUE)
        except EtcdError as error:
            return error.code
        return OK

    def write_with_json(key: bytes) -> int:
        with endpoint.json() as gateway:
            _status, reply = gateway("/v3/kv/put", {"key": b64encode(key).decode(), "value": value})
        return int(reply.get("code", OK))

    value = b64encode(VALUE).decode()
    keys = [b"big/%d" % number for number in range(count)]
    endpoint = route_to(small_node)
    memory = MemoryMonitor(small_node.etcd.pid())
    with endpoint.grpc() as etcd, ThreadPoolExecutor(count) as pool:
        codes = list(pool.map(write_with_grpc if protocol == "grpc" else write_with_json, keys))
        stored = {kv["key"] for kv in etcd("KV.Range", keys_only=True, **PREFIX)["kvs"]}
    assert stored == {key for key, code in zip(keys, codes, strict=True) if code == OK}
    assert {*codes} <= {OK, RESOURCE_EXHAUSTED}
    assert len(stored) >= 60
    assert memory.peak_growth_mib < 1.4 * ETCD_MIN_MEMORY_BYTES / MIB
