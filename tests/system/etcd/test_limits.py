"""Each bound of the etcd port's connections is reached, and the port serves on."""

import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import islice
from pathlib import Path

import pytest

from dkv.client import Do
from dkv.etcd.errors import EtcdError
from dkv.limits import (
    ETCD_MAX_ABANDONED_BYTES,
    ETCD_MAX_HEADER_BYTES,
    ETCD_MAX_REPLY_BYTES,
    ETCD_MAX_REQUEST_BYTES,
    ETCD_MAX_REQUEST_PARTS,
    ETCD_MAX_STREAMS,
    ETCD_MAX_USER_BYTES,
    MIB,
)
from dkv.security.issuing.provisioning import provision_cluster
from tests.support.etcd import raw
from tests.support.etcd.clients import JsonClient
from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.raw import PREFACE, frame
from tests.support.waiting import wait_until

RANGE, PUT, WATCH = map(raw.header_block, ("KV.Range", "KV.Put", "Watch.Watch"))
ASK = raw.encode_request("KV.Range", {"key": b"k"})
PING = frame(raw.PING, payload=bytes(8))
CLOSED_WINDOW = frame(raw.SETTINGS, payload=b"\0\4" + bytes(4))
PROTOCOL_ERROR = 1
CALM_DOWN = 11


@pytest.fixture(scope="module")
def _node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster(tmp_path_factory.mktemp("bounds"), 1) as cluster:
        yield cluster.serve()


@pytest.fixture
def node(_node: EtcdCluster) -> Iterator[EtcdCluster]:
    """A connection that was there before the test must outlast it."""
    with _node.json() as bystander:
        assert bystander("/v3/kv/range", {"key": "aw=="})[0] == 200
        yield _node
        assert bystander("/v3/kv/range", {"key": "aw=="})[0] == 200
    for word in ("Traceback", "unexpected", "a bug"):
        assert word not in _node.read_log("n1")


def goaway_of(connection: socket.socket) -> int:
    frames = raw.read_frames(connection)
    return next(int.from_bytes(payload[4:8]) for kind, *_, payload in frames if kind == raw.GOAWAY)


def flood(connection: socket.socket, frames: bytes, times: int) -> bool:
    """Return whether the port has closed the connection meanwhile."""
    try:
        for _ in range(times):
            connection.sendall(frames)
    except ConnectionError:
        return True
    return False


# -- one request ----------------------------------------------------------------------------------
def test_a_request_that_is_too_large_is_refused_and_not_kept(node: EtcdCluster) -> None:
    memory = raw.MemoryMonitor(node.etcd_pid())
    with node.grpc() as etcd, node.json() as gateway:
        for size in (ETCD_MAX_REQUEST_BYTES, 64 * MIB):
            with pytest.raises(EtcdError, match="larger than max") as refused:
                etcd("KV.Put", key=b"k", value=bytes(size))
            assert refused.value.code == 8
        assert gateway("/v3/kv/put", b" " * (64 * MIB))[0] == 429
        assert gateway("/v3/kv/range", b'{"key": "aw=="}'.rjust(3 * MIB))[0] == 200
    assert memory.growth_mib < 32


def test_the_rest_of_a_refused_request_does_not_end_the_connection(node: EtcdCluster) -> None:
    first = PREFACE + raw.call(1, PUT, (3 * MIB).to_bytes(5), 0)
    with raw.connect(node.address(), first) as connection:
        endings = raw.read_trailers(connection)
        assert next(endings)["grpc-status"] == "8"
        connection.sendall(100 * frame(raw.DATA, 0, 1, bytes(16_000)) + raw.call(3, RANGE, ASK))
        assert next(endings)["grpc-status"] == "0"


@pytest.mark.parametrize(
    ("block", "body", "status", "words"),
    [
        (RANGE, b"\1" + ASK[1:], "12", "compression"),
        (RANGE, ASK[:-1], "3", "cut off"),
        (RANGE, b"", "3", "no request"),
        (RANGE, b"\0\0\0\0\1\xff", "3", "no RangeRequest"),
        (WATCH, b"\0\0\0\0\1\xff", "3", "no WatchRequest"),
        (raw.header_block("Lease.LeaseKeepAlive"), b"\0\0\0\0\1\xff", "3", "no LeaseKeepAlive"),
        (raw.header_block("KV.Range", **{"grpc-timeout": "soon"}), ASK, "3", "grpc-timeout"),
        (raw.header_block("KV.Range", **{"content-type": "text/plain"}), ASK, "12", "HTTP/1.1"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_malformed_call_is_told_why(
    node: EtcdCluster, block: bytes, body: bytes, status: str, words: str
) -> None:
    with raw.connect(node.address(), PREFACE + raw.call(1, block, body)) as connection:
        ending = next(raw.read_trailers(connection))
    assert (ending["grpc-status"], words in ending["grpc-message"]) == (status, True)


@pytest.mark.long
def test_a_reply_that_is_too_large_is_refused(node: EtcdCluster) -> None:
    with node.grpc() as etcd, node.json() as gateway:
        for number in range(ETCD_MAX_REPLY_BYTES // 1_000_000 + 1):
            etcd("KV.Put", key=b"big/%d" % number, value=bytes(1_000_000))
        with pytest.raises(EtcdError, match="a reply may have"):
            etcd("KV.Range", key=b"big/", range_end=b"big0")
        assert gateway("/v3/kv/range", {"key": "YmlnLw==", "range_end": "YmlnMA=="})[0] == 429
        assert len(etcd("KV.Range", key=b"big/", range_end=b"big0", limit=20)["kvs"]) == 20


def test_headers_are_bounded(node: EtcdCluster) -> None:
    half = "x" * (ETCD_MAX_HEADER_BYTES // 2)
    with node.json(a=half) as fits, node.json(a=half, b=half) as too_long:
        assert fits("/version", method="GET")[0] == 200
        assert too_long("/version", method="GET")[0] == 431
    # HPACK repeats the long header for one byte.
    bomb = RANGE + b"\x40\1a\x7f\xb1\x16" + b"x" * 2_992 + b"\xbe" * 6
    with raw.connect(node.address(), PREFACE + raw.call(1, bomb, ASK)) as connection:
        assert goaway_of(connection) == CALM_DOWN


@pytest.mark.parametrize(
    ("first", "more"),
    [
        (b"GET /version HTTP/1.1\r\n", b"a: " + b"x" * 16_000 + b"\r\n"),
        (PREFACE + frame(raw.HEADERS, 0, 1), frame(raw.CONTINUATION, 0, 1, bytes(16_000))),
        (PREFACE + frame(raw.HEADERS, 0, 1), 4 * frame(raw.CONTINUATION, 0, 1)),
        (
            b"POST /v3/watch HTTP/1.1\r\nHost: h\r\n\r\n",
            b"GET / HTTP/1.1\r\nHost: " + b"x" * 16_000 + b"\r\n\r\n",
        ),
    ],
    ids=["HTTP/1", "CONTINUATION", "empty CONTINUATION", "requests after a watch"],
)
def test_headers_without_end_close_the_connection(
    node: EtcdCluster, first: bytes, more: bytes
) -> None:
    with raw.connect(node.address(), first) as connection:
        flood(connection, more, 20)
        with suppress(ConnectionError):
            while connection.recv(65_536):  # a connection that stays open times out
                pass


# -- one HTTP/2 connection ------------------------------------------------------------------------
def test_streams_per_connection_are_bounded(node: EtcdCluster) -> None:
    waiting = b"".join(raw.call(2 * i + 1, RANGE, b"", 0) for i in range(ETCD_MAX_STREAMS - 1))
    last = 2 * ETCD_MAX_STREAMS
    with raw.connect(node.address(), PREFACE + waiting + raw.call(last + 1, RANGE, ASK)) as client:
        assert next(raw.read_trailers(client))["grpc-status"] == "0"
        client.sendall(raw.call(last + 3, RANGE, b"", 0) + raw.call(last + 5, RANGE, b"", 0))
        assert goaway_of(client) == PROTOCOL_ERROR


def _resets(count: int) -> bytes:
    streams = range(1, 2 * count, 2)
    return b"".join(raw.call(i, RANGE, ASK) + frame(raw.RESET, 0, i, bytes(4)) for i in streams)


@pytest.mark.parametrize(
    "frames",
    [
        _resets(8_000),
        20_000 * frame(raw.PRIORITY, 0, 1, bytes(5)),
        20_000 * frame(0xEE),
        200 * frame(raw.SETTINGS),
        frame(raw.SETTINGS, payload=b"".join(i.to_bytes(2) + bytes(4) for i in range(100, 200))),
    ],
    ids=["rapid reset", "priorities", "unknown frames", "settings", "unknown settings"],
)
def test_a_flood_of_frames_closes_the_connection(node: EtcdCluster, frames: bytes) -> None:
    with raw.connect(node.address(), PREFACE) as connection:
        flood(connection, frames, 1)
        assert goaway_of(connection) == CALM_DOWN


def test_a_flood_of_pings_closes_the_connection(node: EtcdCluster) -> None:
    """The GOAWAY may not arrive: it waits behind unread responses when TCP resets the socket."""
    with raw.connect(node.address(), PREFACE) as connection:
        flood(connection, 20_000 * PING, 1)
        answered = sum(kind == raw.PING for kind, *_ in raw.read_frames(connection))
    assert answered < 20_000


def test_frames_of_extensions_are_ignored(node: EtcdCluster) -> None:
    frames = b"".join(frame(kind, payload=b"\0\0\0\1") for kind in range(10, 256))
    with raw.connect(node.address(), PREFACE + frames + raw.call(1, RANGE, ASK)) as connection:
        assert next(raw.read_trailers(connection))["grpc-status"] == "0"


def test_a_client_may_ping_after_every_reply(node: EtcdCluster) -> None:
    """Go's client does so to measure the bandwidth."""
    wide = frame(raw.WINDOW, payload=(2**30).to_bytes(4))
    with raw.connect(node.address(), PREFACE + wide) as connection:
        endings = raw.read_trailers(connection)
        for first in range(1, 6_000, 200):
            streams = range(first, first + 200, 2)
            connection.sendall(b"".join(raw.call(i, RANGE, ASK) + 3 * PING for i in streams))
            assert len(list(islice(endings, 100))) == 100


def test_a_stream_whose_requests_pile_up_is_ended(node: EtcdCluster) -> None:
    """The client opens no window, so no reply leaves, and the handler stops reading."""
    opened = frame(raw.SETTINGS, payload=b"\0\4" + (2**30).to_bytes(4))
    renewal = raw.encode_request("Lease.LeaseKeepAlive", {"ID": 0})
    first = raw.call(1, raw.header_block("Lease.LeaseKeepAlive"), b"", 0)
    with raw.connect(node.address(), PREFACE + CLOSED_WINDOW + first) as connection:
        assert not flood(connection, frame(raw.DATA, 0, 1, 3_200 * renewal), 400)
        connection.sendall(opened + frame(raw.WINDOW, payload=(2**30).to_bytes(4)))
        assert (
            next(raw.read_trailers(connection))["grpc-message"] == "etcdserver: too many requests"
        )


def test_a_client_that_does_not_read_is_not_heard(node: EtcdCluster) -> None:
    with node.grpc() as etcd:
        etcd("KV.Put", key=b"large", value=bytes(1_000_000))
    wide = frame(raw.SETTINGS, payload=b"\0\4" + (2**30).to_bytes(4))
    wide += frame(raw.WINDOW, payload=(2**30).to_bytes(4))
    ask = raw.encode_request("KV.Range", {"key": b"large"})
    calls = b"".join(raw.call(i, RANGE, ask) for i in range(1, 32, 2))
    with raw.connect(node.address(), PREFACE + wide + calls) as connection, node.grpc() as etcd:
        for _ in range(16):  # meanwhile its replies fill the kernel's buffers
            etcd("KV.Range", key=b"large")
        connection.settimeout(1)
        with pytest.raises(TimeoutError):
            flood(connection, 1_000 * PING, 10_000)


# -- all connections ------------------------------------------------------------------------------
def test_trailers_are_not_kept(own: EtcdCluster) -> None:
    """HPACK repeats a header for one byte, and each copy is an object."""
    trailers = b"\x40\2aa\2bb" + b"\xbe" * 440
    ask = raw.header_block("Cluster.MemberList"), bytes(5), 0
    memory = raw.MemoryMonitor(own.etcd_pid())
    with raw.connect(own.address(), PREFACE + CLOSED_WINDOW) as connection:
        frames = raw.read_frames(connection)
        for stream in range(1, 1_000, 2):
            last = frame(raw.HEADERS, raw.END_HEADERS | raw.END_STREAM, stream, trailers)
            connection.sendall(raw.call(stream, *ask) + last)
            assert any(kind == raw.HEADERS for kind, *_ in frames)
        assert memory.growth_mib < 16


def test_an_unread_reply_is_kept_only_as_bytes(own: EtcdCluster) -> None:
    """Its objects take twenty times as much, and are not counted."""
    with own.client() as kv:
        for first in range(0, 2_000, 100):
            kv.txn(then=[Do.put(b"%d" % key, b"") for key in range(first, first + 100)])
    ask = raw.encode_request("KV.Range", {"key": b"0", "range_end": b"a"})
    memory = raw.MemoryMonitor(own.etcd_pid())
    with raw.connect(own.address(), PREFACE + CLOSED_WINDOW) as connection:
        frames = raw.read_frames(connection)
        for stream in range(1, 100, 2):
            connection.sendall(raw.call(stream, RANGE, ask))
            assert any(kind == raw.HEADERS for kind, *_ in frames)
        assert memory.growth_mib < 16


def test_a_json_stream_does_not_keep_the_requests_that_it_has_served(own: EtcdCluster) -> None:
    body = b"{}" * (ETCD_MAX_REQUEST_PARTS - 2) + b'{"create_request": {"key": "aw=="}}'
    memory = raw.MemoryMonitor(own.etcd_pid())
    with ExitStack() as stack:
        for _ in range(50):
            assert b"created" in stack.enter_context(own.json()).open("/v3/watch", body).readline()
        assert memory.growth_mib < 16


def test_half_sent_requests_hold_bounded_memory_and_keep_nobody_out(node: EtcdCluster) -> None:
    memory = raw.MemoryMonitor(node.etcd_pid())
    grpc_half = PREFACE + raw.call(1, PUT, (2 * MIB).to_bytes(5) + bytes(MIB), 0)
    json_half = b"POST /v3/kv/put HTTP/1.1\r\nHost: h\r\nContent-Length: 2000000\r\n\r\n"
    with ExitStack() as stack, node.json() as honest:
        assert honest("/v3/kv/range", {"key": "aw=="})[0] == 200
        for _ in range(ETCD_MAX_USER_BYTES // MIB):
            stack.enter_context(raw.connect(node.address(), json_half + bytes(MIB)))
            last = stack.enter_context(raw.connect(node.address(), grpc_half + PING))
            assert any(
                kind == raw.PING for kind, *_ in raw.read_frames(last)
            )  # the port has read it
        largest = {"key": "bGFyZ2U=", "value": "A" * 1_360_000}
        assert honest("/v3/kv/put", largest)[0] == 200
    assert memory.growth_mib < 1.4 * ETCD_MAX_USER_BYTES / MIB
    # Hundreds of connections were closed, and few lines say so.
    wait_until(lambda: "closed a connection" in node.read_log("n1"), "it is logged")
    assert node.read_log("n1").count("closed a connection") < 30


def test_unread_responses_end_with_an_error_when_the_budget_is_full(node: EtcdCluster) -> None:
    with node.grpc() as etcd:
        etcd("KV.Put", key=b"large", value=bytes(1_000_000))
    ask = raw.encode_request("KV.Range", {"key": b"large"})
    with raw.connect(node.address(), PREFACE) as greedy:  # its window stays closed
        streams = range(1, 3 * ETCD_MAX_USER_BYTES // MIB, 2)
        greedy.sendall(b"".join(raw.call(stream, RANGE, ask) for stream in streams))
        assert next(raw.read_trailers(greedy))["grpc-message"] == "etcdserver: too many requests"


def test_a_stream_that_is_not_read_ends_with_an_error(node: EtcdCluster) -> None:
    create = raw.encode_request("Watch.Watch", {"create_request": {"key": b"k"}})
    first = PREFACE + CLOSED_WINDOW + raw.call(1, WATCH, create, 0)
    with raw.connect(node.address(), first) as connection:
        ending = next(raw.read_trailers(connection))
    assert (ending["grpc-status"], "read no response" in ending["grpc-message"]) == ("14", True)


def test_requests_that_are_given_up_do_not_pile_up_before_a_slow_node(own: EtcdCluster) -> None:
    block = raw.header_block("KV.Put", **{"grpc-timeout": "10m"})
    body = raw.encode_request("KV.Put", {"key": b"large", "value": bytes(1_000_000)})
    with own.grpc() as etcd, raw.connect(own.address(), PREFACE) as connection:
        etcd("KV.Put", key=b"k")
        own.pause("n1")
        endings = raw.read_trailers(connection)
        streams = iter(range(1, 10**6, 2))

        def put(frames: bytes) -> str:
            connection.sendall(frames)
            return next(endings)["grpc-status"]

        count = ETCD_MAX_ABANDONED_BYTES // len(body) + 5
        codes = [put(raw.call(next(streams), block, body)) for _ in range(count)]
        assert (codes[0] in ("4", "14"), codes[-1]) == (True, "8")
        own.resume("n1")
        own.wait_serving()
        assert any(put(raw.call(stream, RANGE, ASK)) == "0" for stream in streams)


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
def test_with_few_files_idle_connections_make_room(tmp_path: Path, has_tls: bool) -> None:
    certs = tmp_path / "certs"
    options = []
    tls = None
    if has_tls:
        provision_cluster(certs, ["n1"], etcd=True)
        options = [f"--etcd-cert={certs}/n1.etcd.crt", f"--etcd-key={certs}/n1.etcd.key"]
        tls = ssl.create_default_context(cafile=certs / "etcd-ca.crt")
    with EtcdCluster(tmp_path / "cluster", 1, options=options) as cluster, ExitStack() as stack:
        cluster.ulimit = "-n 200"  # for 100 connections, of which users get 88
        cluster.start()
        cluster.wait_ports(tls=tls)

        def client() -> JsonClient:
            return stack.enter_context(cluster.json(tls=tls))

        known = client()
        assert known("/v3/kv/put", {"key": "aw=="})[0] == 200
        memory = raw.MemoryMonitor(cluster.etcd_pid())
        beginnings = [b"\x16\3\1"] if has_tls else [b"", b"P", b"POST /", PREFACE]
        for first in 200 // len(beginnings) * beginnings:
            stack.enter_context(raw.connect(cluster.address(), first))
        assert client()("/v3/kv/put", {"key": "aw=="})[0] == 200
        assert known("/v3/kv/put", {"key": "aw=="})[0] == 200
        assert memory.growth_mib < 16

        # A user's new connection does not displace its own busy ones.
        watches = [
            client().open("/v3/watch", {"create_request": {"key": "aw=="}}) for _ in range(88)
        ]
        assert "too many connections" in client()("/v3/kv/put", {"key": "aw=="})[1]["message"]
        assert client()("/version", method="GET")[0] == 200
        with cluster.client() as kv:
            kv.put(b"k", b"v")
        for lines in watches:
            assert "events" in json.loads(list(islice(lines, 2))[1])["result"]
        wait_until(lambda: "connections are taken" in cluster.read_log("n1"), "it is logged")
        assert "cannot accept" not in cluster.read_log("n1")
