"""Large responses and events wait for the etcd port's memory, and stay within its limit."""

from base64 import b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import islice
from mmap import PAGESIZE
from pathlib import Path

import pytest

from dkv.etcd.errors import EtcdError
from dkv.limits import ETCD_DEFAULT_MEMORY_BYTES, ETCD_MIN_MEMORY_BYTES, MIB
from tests.support.etcd import raw
from tests.support.platforms import IS_LINUX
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
    # On a slow machine, the first calls may time out because their responses were unread.
    assert statuses[-1] == "0"
    assert "--etcd-memory-max" not in small_node.read_log("n1")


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


def test_concurrent_large_writes_succeed(small_node: Cluster) -> None:
    def write(_client: int) -> None:
        etcd("KV.Put", timeout=_TIMEOUT_S, key=b"k", value=VALUE)

    count = 150  # These requests exceed the limit.
    with small_node.etcd.grpc() as etcd, ThreadPoolExecutor(count) as pool:
        list(pool.map(write, range(count)))
    assert "--etcd-memory-max" not in small_node.read_log("n1")


def test_concurrent_large_json_writes_succeed(small_node: Cluster) -> None:
    def write(_client: int) -> int:
        with small_node.etcd.json() as gateway:
            return gateway("/v3/kv/put", request)[0]

    request = {"key": "aw==", "value": b64encode(VALUE).decode()}
    count = 120  # These requests exceed the limit.
    with ThreadPoolExecutor(count) as pool:
        assert set(pool.map(write, range(count))) == {200}
