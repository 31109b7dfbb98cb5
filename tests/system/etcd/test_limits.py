"""The etcd port enforces each of its resource limits, and keeps serving other clients.

`raw.call` builds the HTTP/2 frames of a call from a stream id, headers and a body; a final argument
of 0 leaves the stream open.
"""

import json
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import islice
from pathlib import Path

import pytest

from dkv._limits import MIB, RequestLimits
from dkv.client import Do
from dkv_actors.core.limits import MAX_REQUEST_BYTES
from dkv_services.certs.provisioning import provision_cluster
from dkv_services.etcd.errors import EtcdError
from dkv_services.etcd.limits import (
    ETCD_MAX_ABANDONED_BYTES,
    ETCD_MAX_HEADER_BYTES,
    ETCD_MAX_LAG_S,
    ETCD_MAX_REQUEST_PARTS,
    ETCD_MIN_MEMORY_BYTES,
)
from tests.support.etcd import raw
from tests.support.etcd.clients import JsonClient
from tests.support.etcd.raw import PREFACE, frame
from tests.support.processes.cluster import Cluster, ulimit
from tests.support.processes.memory import MemoryMonitor
from tests.support.waiting import wait_until

RANGE_HEADERS = raw.header_block("KV.Range")
PUT_HEADERS = raw.header_block("KV.Put")
WATCH_HEADERS = raw.header_block("Watch.Watch")
RANGE_BODY = raw.encode_request("KV.Range", {"key": b"k"})
PING = frame(raw.PING, payload=bytes(8))
ENHANCE_YOUR_CALM = 11  # An HTTP/2 error code.


@pytest.fixture(scope="module")
def _node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = [f"--etcd-memory-max={ETCD_MIN_MEMORY_BYTES}"]
    directory = tmp_path_factory.mktemp("bounds")
    with Cluster(directory, 1, secure=False, etcd="http", options=options) as cluster:
        yield cluster.serve()


@pytest.fixture
def node(_node: Cluster) -> Iterator[Cluster]:
    """The module's node. An unrelated connection opened before the test must survive it."""
    with _node.etcd.json() as bystander:
        assert bystander("/v3/kv/range", {"key": "aw=="})[0] == 200
        yield _node
        assert bystander("/v3/kv/range", {"key": "aw=="})[0] == 200
    for marker in ("Traceback", "unexpected", "internal error"):
        assert marker not in _node.read_log("n1")


def read_goaway_code(connection: socket.socket) -> int:
    frames = raw.read_frames(connection)
    return next(int.from_bytes(payload[4:8]) for kind, *_, payload in frames if kind == raw.GOAWAY)


def flood(connection: socket.socket, frames: bytes, times: int) -> bool:
    """Send `frames` repeatedly, and return whether the server closed the connection."""
    try:
        for _ in range(times):
            connection.sendall(frames)
    except ConnectionError:
        return True
    return False


# -- one request ----------------------------------------------------------------------------------
def test_oversized_request_is_rejected_without_buffering(node: Cluster) -> None:
    memory = MemoryMonitor(node.etcd.pid())
    with node.etcd.grpc() as etcd, node.etcd.json() as gateway:
        for size in (RequestLimits().request_bytes_max, 64 * MIB):
            with pytest.raises(EtcdError, match="larger than max") as raised:
                etcd("KV.Put", key=b"k", value=bytes(size))
            assert raised.value.code == 8
        assert gateway("/v3/kv/put", b" " * (64 * MIB))[0] == 429
        assert gateway("/v3/kv/range", b'{"key": "aw=="}'.rjust(3 * MIB))[0] == 200
    assert memory.peak_growth_mib < 32


def test_restart_raises_size_limits(tmp_path: Path) -> None:
    value = bytes(5 * MIB)
    puts = [{"request_put": {"key": b"%d" % number}} for number in range(200)]
    with Cluster(tmp_path, 1, secure=False, etcd="http") as cluster:
        cluster.serve()
        cluster.stop()
        cluster.start(value_bytes_max="6MiB", txn_ops_max="1024")
        cluster.etcd.wait_healthy()
        with cluster.etcd.grpc() as etcd, cluster.client() as kv:
            kv.put("native", value)
            etcd("KV.Put", key=b"etcd", value=value)
            assert [len(item.value) for item in kv.list()] == [len(value)] * 2
            assert etcd("KV.Txn", success=puts)["succeeded"]
            with pytest.raises(EtcdError, match="too large"):
                etcd("KV.Put", key=b"etcd", value=bytes(6 * MIB + 1))


@pytest.mark.nightly
def test_remaining_data_of_rejected_request_keeps_connection_open(node: Cluster) -> None:
    opening = PREFACE + raw.call(1, PUT_HEADERS, (3 * MIB).to_bytes(5), 0)
    with raw.connect(node.etcd.address(), opening) as connection:
        trailers = raw.read_trailers(connection)
        assert next(trailers)["grpc-status"] == "8"
        connection.sendall(
            100 * frame(raw.DATA, 0, 1, bytes(16_000)) + raw.call(3, RANGE_HEADERS, RANGE_BODY)
        )
        assert next(trailers)["grpc-status"] == "0"


@pytest.mark.parametrize(
    ("block", "body", "status", "message"),
    [
        (RANGE_HEADERS, b"\1" + RANGE_BODY[1:], "12", "compression"),
        (RANGE_HEADERS, RANGE_BODY[:-1], "3", "truncated"),
        (RANGE_HEADERS, b"", "3", "request message is missing"),
        (RANGE_HEADERS, b"\0\0\0\0\1\xff", "3", "invalid RangeRequest"),
        (WATCH_HEADERS, b"\0\0\0\0\1\xff", "3", "invalid WatchRequest"),
        (
            raw.header_block("Lease.LeaseKeepAlive"),
            b"\0\0\0\0\1\xff",
            "3",
            "invalid LeaseKeepAlive",
        ),
        (raw.header_block("KV.Range", **{"grpc-timeout": "soon"}), RANGE_BODY, "3", "grpc-timeout"),
        (
            raw.header_block("KV.Range", **{"content-type": "text/plain"}),
            RANGE_BODY,
            "12",
            "use application/grpc",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_malformed_call_gets_specific_error(
    node: Cluster, block: bytes, body: bytes, status: str, message: str
) -> None:
    with raw.connect(node.etcd.address(), PREFACE + raw.call(1, block, body)) as connection:
        trailer = next(raw.read_trailers(connection))
    assert (trailer["grpc-status"], message in trailer["grpc-message"]) == (status, True)


def test_header_size_is_limited(node: Cluster) -> None:
    half = "x" * (ETCD_MAX_HEADER_BYTES // 2)
    with node.etcd.json(a=half) as within_limit, node.etcd.json(a=half, b=half) as too_long:
        assert within_limit("/version", method="GET")[0] == 200
        assert too_long("/version", method="GET")[0] == 431
    # An HPACK bomb: each one-byte index repeats the long header.
    bomb = RANGE_HEADERS + b"\x40\1a\x7f\xb1\x16" + b"x" * 2_992 + b"\xbe" * 6
    with raw.connect(node.etcd.address(), PREFACE + raw.call(1, bomb, RANGE_BODY)) as connection:
        assert not list(raw.read_trailers(connection))


@pytest.mark.parametrize(
    ("opening", "filler"),
    [
        (b"GET /version HTTP/1.1\r\n", b"a: " + b"x" * 16_000 + b"\r\n"),
        (
            PREFACE + frame(raw.HEADERS, 0, 1, RANGE_HEADERS),
            frame(raw.CONTINUATION, 0, 1, 3_200 * b"\0\1a\1b"),
        ),
        (PREFACE + frame(raw.HEADERS, 0, 1), 4 * frame(raw.CONTINUATION, 0, 1)),
        (
            b"POST /v3/watch HTTP/1.1\r\nHost: h\r\n\r\n",
            b"GET / HTTP/1.1\r\nHost: " + b"x" * 16_000 + b"\r\n\r\n",
        ),
    ],
    ids=["HTTP/1", "CONTINUATION", "empty CONTINUATION", "requests after a watch"],
)
def test_endless_headers_close_connection(node: Cluster, opening: bytes, filler: bytes) -> None:
    with raw.connect(node.etcd.address(), opening) as connection:
        flood(connection, filler, 20)
        with suppress(ConnectionError):
            while connection.recv(65_536):  # a connection that stays open times out
                pass


# -- one HTTP/2 connection ------------------------------------------------------------------------
def test_open_streams_do_not_block_their_connection(node: Cluster) -> None:
    """Some clients open a stream for each watch or lease."""
    create = raw.encode_request("Watch.Watch", {"create_request": {"key": b"k"}})
    watches = [raw.call(stream, WATCH_HEADERS, create, 0) for stream in range(1, 2_200, 2)]
    opening = PREFACE + raw.OPEN_WINDOWS + b"".join(watches)
    with raw.connect(node.etcd.address(), opening) as connection:
        responses = (reply for reply in raw.read_frames(connection) if reply.kind == raw.DATA)
        assert len({reply.stream for reply in islice(responses, len(watches))}) == len(watches)
        connection.sendall(raw.call(2_201, RANGE_HEADERS, RANGE_BODY))
        assert next(responses).stream == 2_201


def test_client_may_cancel_any_number_of_calls(node: Cluster) -> None:
    cancelled = b"".join(
        raw.call(stream, RANGE_HEADERS, b"\0", 0) + raw.reset(stream)
        for stream in range(1, 10_000, 2)
    )
    opening = PREFACE + cancelled + raw.call(10_001, RANGE_HEADERS, RANGE_BODY)
    with raw.connect(node.etcd.address(), opening) as connection:
        assert next(raw.read_trailers(connection))["grpc-status"] == "0"


@pytest.mark.parametrize(
    "frames",
    [
        20_000 * frame(raw.PRIORITY, 0, 1, bytes(5)),
        20_000 * frame(0xEE),
        200 * frame(raw.SETTINGS),
        frame(raw.SETTINGS, payload=b"".join(i.to_bytes(2) + bytes(4) for i in range(100, 200))),
    ],
    ids=["priorities", "unknown frames", "settings", "unknown settings"],
)
def test_frame_flood_closes_connection(node: Cluster, frames: bytes) -> None:
    with raw.connect(node.etcd.address(), PREFACE) as connection:
        flood(connection, frames, 1)
        assert read_goaway_code(connection) == ENHANCE_YOUR_CALM


def test_ping_flood_closes_connection(node: Cluster) -> None:
    """The GOAWAY may not arrive: it waits behind unread responses when TCP resets the socket."""
    with raw.connect(node.etcd.address(), PREFACE) as connection:
        flood(connection, 20_000 * PING, 1)
        acks = sum(kind == raw.PING for kind, *_ in raw.read_frames(connection))
    assert 0 < acks < 20_000


def test_extension_frames_are_ignored(node: Cluster) -> None:
    # For PRIORITY_UPDATE, the payload must be a client's stream id.
    frames = b"".join(frame(kind, payload=(1).to_bytes(4)) for kind in range(10, 256))
    with raw.connect(
        node.etcd.address(), PREFACE + frames + raw.call(1, RANGE_HEADERS, RANGE_BODY)
    ) as connection:
        assert next(raw.read_trailers(connection))["grpc-status"] == "0"


def test_client_may_ping_after_every_response(node: Cluster) -> None:
    """Go's client does so to measure the bandwidth."""
    with raw.connect(node.etcd.address(), PREFACE + raw.OPEN_CONNECTION_WINDOW) as connection:
        trailers = raw.read_trailers(connection)
        for start in range(1, 6_000, 200):
            streams = range(start, start + 200, 2)
            connection.sendall(
                b"".join(raw.call(i, RANGE_HEADERS, RANGE_BODY) + 3 * PING for i in streams)
            )
            assert len(list(islice(trailers, 100))) == 100


def test_stream_with_too_many_queued_requests_fails(node: Cluster) -> None:
    """With a zero flow-control window, the handler cannot respond and stops reading requests."""
    renewal = raw.encode_request("Lease.LeaseKeepAlive", {"ID": 0})
    opening = raw.call(1, raw.header_block("Lease.LeaseKeepAlive"), b"", 0)
    with raw.connect(node.etcd.address(), PREFACE + raw.ZERO_STREAM_WINDOW + opening) as connection:
        data = 3_200 * renewal
        count = (2 * MAX_REQUEST_BYTES + 2 * MIB) // len(data)
        assert not flood(connection, frame(raw.DATA, 0, 1, data), count)
        connection.sendall(raw.OPEN_WINDOWS)
        trailer = next(raw.read_trailers(connection))
    assert (trailer["grpc-status"], "too many requests" in trailer["grpc-message"]) == ("14", True)


def test_client_that_does_not_read_gets_backpressure(node: Cluster) -> None:
    with node.etcd.grpc() as etcd:
        etcd("KV.Put", key=b"large", value=bytes(1_000_000))
    body = raw.encode_request("KV.Range", {"key": b"large"})
    calls = b"".join(raw.call(i, RANGE_HEADERS, body) for i in range(1, 32, 2))
    with (
        raw.connect(node.etcd.address(), PREFACE + raw.OPEN_WINDOWS + calls) as connection,
        node.etcd.grpc() as etcd,
    ):
        for _ in range(16):  # Meanwhile, the unread responses fill the kernel's buffers.
            etcd("KV.Range", key=b"large")
        connection.settimeout(1)
        with pytest.raises(TimeoutError):
            flood(connection, 1_000 * PING, 10_000)


# -- all connections ------------------------------------------------------------------------------
@pytest.mark.nightly
def test_request_trailers_are_not_retained(fresh_node: Cluster) -> None:
    """One byte of HPACK repeats a header, and each decoded copy would be a Python object."""
    trailers = b"\x40\2aa\2bb" + b"\xbe" * 120
    headers = raw.header_block("Cluster.MemberList")
    memory = MemoryMonitor(fresh_node.etcd.pid())
    with raw.connect(fresh_node.etcd.address(), PREFACE + raw.ZERO_STREAM_WINDOW) as connection:
        frames = raw.read_frames(connection)
        for stream in range(1, 1_000, 2):
            last = frame(raw.HEADERS, raw.END_HEADERS | raw.END_STREAM, stream, trailers)
            connection.sendall(raw.call(stream, headers, bytes(5), 0) + last)
            assert any(kind == raw.HEADERS for kind, *_ in frames)
        assert memory.peak_growth_mib < 16


@pytest.mark.nightly
def test_unread_response_is_retained_only_in_encoded_form(fresh_node: Cluster) -> None:
    """A decoded response is much larger, and is not counted against the memory budget."""
    with fresh_node.client() as kv:
        for start in range(0, 2_000, 100):
            kv.txn(then=[Do.put(b"%d" % key, b"") for key in range(start, start + 100)])
    body = raw.encode_request("KV.Range", {"key": b"0", "range_end": b"a"})
    memory = MemoryMonitor(fresh_node.etcd.pid())
    with raw.connect(fresh_node.etcd.address(), PREFACE + raw.ZERO_STREAM_WINDOW) as connection:
        frames = raw.read_frames(connection)
        for stream in range(1, 100, 2):
            connection.sendall(raw.call(stream, RANGE_HEADERS, body))
            assert any(kind == raw.HEADERS for kind, *_ in frames)
        assert memory.peak_growth_mib < 16


@pytest.mark.nightly
def test_json_stream_does_not_retain_served_requests(fresh_node: Cluster) -> None:
    # The "parts" of a request are the elements of all its repeated fields.
    body = b"{}" * (ETCD_MAX_REQUEST_PARTS - 2) + b'{"create_request": {"key": "aw=="}}'
    memory = MemoryMonitor(fresh_node.etcd.pid())
    with ExitStack() as stack:
        for _ in range(50):
            assert (
                b"created"
                in stack.enter_context(fresh_node.etcd.json()).open("/v3/watch", body).readline()
            )
        assert memory.peak_growth_mib < 16


def test_partial_requests_use_bounded_memory_and_block_no_client(node: Cluster) -> None:
    memory = MemoryMonitor(node.etcd.pid())
    partial_grpc = PREFACE + raw.call(1, PUT_HEADERS, (2 * MIB).to_bytes(5) + bytes(MIB), 0)
    partial_json = b"POST /v3/kv/put HTTP/1.1\r\nHost: h\r\nContent-Length: 2000000\r\n\r\n"
    with ExitStack() as stack, node.etcd.json() as bystander:
        assert bystander("/v3/kv/range", {"key": "aw=="})[0] == 200
        # Send twice as much as the port will buffer.
        for _ in range(ETCD_MIN_MEMORY_BYTES // MIB):
            stack.enter_context(raw.connect(node.etcd.address(), partial_json + bytes(MIB)))
            last = stack.enter_context(raw.connect(node.etcd.address(), partial_grpc + PING))
            # The ping's acknowledgement shows that the server has read the partial request.
            assert any(reply.kind == raw.PING for reply in raw.read_frames(last))
        # Until the senders count as slow, a full port refuses the newest large request instead.
        time.sleep(ETCD_MAX_LAG_S)
        largest = {"key": "bGFyZ2U=", "value": "A" * 1_360_000}
        assert bystander("/v3/kv/put", largest)[0] == 200
    assert memory.peak_growth_mib < 1.4 * ETCD_MIN_MEMORY_BYTES / MIB
    # A hundred requests were refused, but the log message is rate-limited.
    wait_until(lambda: "refused a request" in node.read_log("n1"), "a warning is logged")
    assert node.read_log("n1").count("refused a request") < 30


def test_abandoned_requests_to_slow_node_are_limited(fresh_node: Cluster) -> None:
    """An abandoned request has been cancelled, but still takes memory until the node reads it."""
    # The port soon considers a paused node leaderless, and then forwards only serializable reads.
    request = {"key": b"k", "range_end": b"l" * 1_000_000, "serializable": True}
    body = raw.encode_request("KV.Range", request)
    no_key = raw.encode_request("KV.Range", {"serializable": True})
    block = raw.header_block("KV.Range", **{"grpc-timeout": "1M"})
    with (
        fresh_node.etcd.grpc() as etcd,
        raw.connect(fresh_node.etcd.address(), PREFACE) as connection,
    ):
        etcd("KV.Put", key=b"k")
        fresh_node.pause("n1")
        trailers = raw.read_trailers(connection)
        streams = iter(range(1, 10**6, 2))

        def send(frames: bytes) -> str:
            connection.sendall(frames)
            return next(trailers)["grpc-status"]

        def abandon_request() -> str:
            # The port itself rejects the second call, and has then forwarded the first one.
            stream = next(streams)
            status = send(raw.call(stream, block, body) + raw.call(next(streams), block, no_key))
            connection.sendall(frame(raw.RESET, 0, stream, bytes(4)))
            return status

        for _ in range(ETCD_MAX_ABANDONED_BYTES // len(body) - 1):
            assert abandon_request() == "3"  # INVALID_ARGUMENT
        assert any(abandon_request() == "8" for _ in range(10))  # RESOURCE_EXHAUSTED
        fresh_node.resume("n1")
        fresh_node.wait_serving()
        assert any(send(raw.call(stream, block, body)) == "0" for stream in streams)


@pytest.mark.parametrize(
    "has_tls", [pytest.param(False, marks=pytest.mark.nightly), True], ids=["plain", "TLS"]
)
def test_idle_connections_are_evicted_at_file_limit(tmp_path: Path, has_tls: bool) -> None:
    certs = tmp_path / "certs"
    options = []
    tls = None
    if has_tls:
        provision_cluster(certs, ["n1"], etcd=True)
        options = [f"--etcd-cert={certs}/n1.etcd.crt", f"--etcd-key={certs}/n1.etcd.key"]
        tls = ssl.create_default_context(cafile=certs / "etcd-ca.crt")
    with (
        Cluster(tmp_path / "cluster", 1, secure=False, etcd="http", options=options) as cluster,
        ExitStack() as stack,
    ):
        # Allows 100 connections, of which 88 are for non-admins.
        cluster.nodes["n1"].wrapper = ulimit("-n 200")
        cluster.start()
        cluster.etcd.wait_healthy(tls=tls)

        def client() -> JsonClient:
            return stack.enter_context(cluster.etcd.json(tls=tls))

        established_client = client()
        assert established_client("/v3/kv/put", {"key": "aw=="})[0] == 200
        memory = MemoryMonitor(cluster.etcd.pid())
        openings = [b"\x16\3\1"] if has_tls else [b"", b"P", b"POST /", PREFACE]
        for opening in 200 // len(openings) * openings:
            stack.enter_context(raw.connect(cluster.etcd.address(), opening))
        assert client()("/v3/kv/put", {"key": "aw=="})[0] == 200
        assert established_client("/v3/kv/put", {"key": "aw=="})[0] == 200
        assert memory.peak_growth_mib < 16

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
        cluster.wait_for_log("n1", "connection limit of")
        assert "cannot accept" not in cluster.read_log("n1")
