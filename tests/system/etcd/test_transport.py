"""The etcd port serves gRPC and etcd's JSON gateway to real clients on a single TCP port."""

import json
import shutil
import ssl
import subprocess
from base64 import b64encode
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from dkv_services.certs.provisioning import provision_cluster
from dkv_services.etcd.errors import EtcdError
from dkv_services.etcd.handlers.registry import HANDLERS
from dkv_services.etcd.proto.methods import METHODS
from tests.support.etcd import raw
from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.etcd.proxies import also_through_proxies
from tests.support.processes.cluster import Cluster

LARGE_VALUE = bytes(1_000_000)
needs_curl = pytest.mark.skipif(not shutil.which("curl"), reason="install curl")


def b64(key: bytes) -> str:
    return b64encode(key).decode()


def curl(*arguments: str | Path, body: str = "") -> str:
    command = ["curl", "-sS", "--noproxy", "*", "-m", "20", "--data-binary", "@-", *arguments]
    return subprocess.run(command, input=body, capture_output=True, text=True, check=True).stdout


@also_through_proxies
def test_grpc_and_json_share_the_port(etcd: GrpcClient, gateway: JsonClient, prefix: bytes) -> None:
    revision = etcd("KV.Put", key=prefix, value=b"\xff")["header"]["revision"]
    revisions = {"create_revision": str(revision), "mod_revision": str(revision)}
    for version in ("v3", "v3beta"):
        status, reply = gateway(f"/{version}/kv/range", {"key": b64(prefix)})
        assert (status, reply["count"]) == (200, "1")
        assert reply["kvs"] == [{"key": b64(prefix), **revisions, "version": "1", "value": "/w=="}]


def test_gateway_keeps_connection_alive_across_errors(gateway: JsonClient) -> None:
    version = {"etcdserver": "3.7.4", "etcdcluster": "3.7.0"}
    assert gateway("/version", {}, "GET") == (200, version)  # Patroni sends this body
    original_socket = gateway.connection.sock
    assert gateway("/health", method="GET") == (200, {"health": "true"})
    assert gateway("/v3/kv/range", method="GET")[0] == 405
    assert gateway("/v2/keys/a", method="GET")[0] == 404
    text = "etcdserver: key is not provided"
    assert gateway("/v3/kv/range") == (400, {"error": text, "message": text, "code": 3})
    assert gateway("/v3/kv/lease/revoke", {"ID": 77})[0] == 404
    status, reply = gateway("/v3/kv/put", {"key": "not base64!"})
    assert (status, reply["code"]) == (400, 3)
    assert gateway.connection.sock is original_socket


def test_each_stream_message_is_one_http_chunk(
    shared_node: Cluster, etcd: GrpcClient, prefix: bytes
) -> None:
    body = json.dumps({"create_request": {"key": b64(prefix)}}).encode()
    head = b"POST /v3/watch HTTP/1.1\r\nHost: h\r\nContent-Length: %d\r\n\r\n" % len(body)
    with (
        raw.connect(shared_node.etcd.address(), head + body) as connection,
        connection.makefile("rb") as file,
    ):
        assert b"Transfer-Encoding: chunked\r\n" in list(iter(file.readline, b"\r\n"))

        def read_chunk() -> dict:
            text = file.read(int(file.readline(), 16) + 2)
            assert text.endswith(b"}\n\r\n")
            return json.loads(text)["result"]

        assert read_chunk()["created"] is True
        for value in (b"short", LARGE_VALUE):
            etcd("KV.Put", key=prefix, value=value)
            assert read_chunk()["events"][0]["kv"]["value"] == b64(value)


@also_through_proxies
def test_json_keepalive_responds_to_each_id_and_closes(
    etcd: GrpcClient, gateway: JsonClient
) -> None:
    lease = etcd("Lease.LeaseGrant", TTL=60)["ID"]
    lines = gateway.open("/v3/lease/keepalive", b'{"ID": "%d"}\n{"ID": 5}' % lease)
    results = [json.loads(line)["result"] for line in lines]
    assert [(result["ID"], result.get("TTL")) for result in results] == [
        (str(lease), "60"),
        ("5", None),
    ]


@pytest.mark.parametrize("cause", ["socket closed", "call cancelled", "deadline"])
def test_abandoned_call_is_cancelled(
    shared_node: Cluster, etcd: GrpcClient, prefix: bytes, cause: str
) -> None:
    """A waiting Lock call owns a key, so the key's deletion shows that the call was cancelled."""
    holder, waiter = (etcd("Lease.LeaseGrant", TTL=600)["ID"] for _ in range(2))
    etcd("Lock.Lock", name=prefix, lease=holder)
    key = prefix + b"/%x" % waiter
    with etcd.stream("Watch.Watch", create_request={"key": key}) as events, ExitStack() as client:
        next(events)
        request = {"name": prefix, "lease": waiter}
        if cause == "socket closed":
            body = json.dumps({"name": b64(prefix), "lease": waiter})
            client.enter_context(shared_node.etcd.json()).connection.request(
                "POST", "/v3/lock/lock", body
            )
        elif cause == "call cancelled":
            client.enter_context(etcd.stream("Lock.Lock", **request))
        else:  # this client does not cancel its call by itself
            block = raw.header_block("Lock.Lock", **{"grpc-timeout": "1500m"})
            frames = raw.PREFACE + raw.call(1, block, raw.encode_request("Lock.Lock", request))
            lock_call = client.enter_context(raw.connect(shared_node.etcd.address(), frames))
            assert next(raw.read_trailers(lock_call))["grpc-status"] == "4"
        # The event type PUT is 0, which protobuf omits. DELETE is 1.
        assert "type" not in next(events)["events"][0]
        client.close()
        assert next(events)["events"][0]["type"] == 1


@pytest.mark.parametrize("name", sorted(set(METHODS) - set(HANDLERS)))
def test_unsupported_method_suggests_dkv_command(
    etcd: GrpcClient, gateway: JsonClient, name: str
) -> None:
    with pytest.raises(EtcdError, match=f"{name}.*`dkv") as raised:
        etcd(name)
    assert (raised.value.code, "--help" in raised.value.message) == (12, False)
    status, reply = gateway(METHODS[name].json_paths[0])
    error = reply["error"] if METHODS[name].streams_responses else reply
    assert (status, error["code"], error["message"]) == (501, 12, raised.value.message)


def test_unknown_method_gets_explanatory_error(etcd: GrpcClient) -> None:
    with pytest.raises(grpc.RpcError, match=r"KV\.Unknown; see `dkvctl") as raised:
        etcd.channel.unary_unary("/etcdserverpb.KV/Unknown")(b"")
    assert raised.value.code() == grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "https://evil.example", "Content-Type": "text/plain"},
        {"Origin": "null"},
        {"Origin": "http://evil.example:2379", "Host": "evil.example:2379"},  # DNS rebinding
        {"Sec-Fetch-Site": "same-origin"},
    ],
)
def test_browser_requests_are_rejected(
    shared_node: Cluster, etcd: GrpcClient, prefix: bytes, headers: dict[str, str]
) -> None:
    with shared_node.etcd.json(**headers) as browser:
        assert browser("/v3/kv/put", {"key": b64(prefix)})[0] == 403
        assert browser("/metrics", method="GET")[0] == 403
    assert "kvs" not in etcd("KV.Range", key=prefix)
    with shared_node.etcd.json(
        Host="any.name", **{"Sec-Fetch-Mode": "cors"}
    ) as non_browser:  # as Node.js does
        assert non_browser("/v3/kv/put", {"key": b64(prefix)})[0] == 200
        assert non_browser("/metrics", method="GET")[0] == 200


@needs_curl
@pytest.mark.parametrize(
    "options",
    [
        ["--http1.0"],
        ["--http2-prior-knowledge"],
        ["--http2-prior-knowledge", "-H", "Expect: 100-continue", "--expect100-timeout", "60"],
        ["--http2"],  # asks for an upgrade, as Java's client does
        ["-H", "Transfer-Encoding: chunked"],
        ["-H", "Expect: 100-continue", "--expect100-timeout", "60"],
    ],
)
def test_curl_puts_a_large_value(
    shared_node: Cluster, etcd: GrpcClient, prefix: bytes, options: list[str]
) -> None:
    body = json.dumps({"key": b64(prefix), "value": b64(LARGE_VALUE)})
    assert "revision" in curl(*options, f"http://{shared_node.etcd.address()}/v3/kv/put", body=body)
    assert etcd("KV.Range", key=prefix)["kvs"][0]["value"] == LARGE_VALUE


@needs_curl
def test_curl_and_grpc_work_with_tls(tmp_path: Path) -> None:
    certs = tmp_path / "certs"
    options = [f"--etcd-cert={certs}/n1.etcd.crt", f"--etcd-key={certs}/n1.etcd.key"]
    provision_cluster(certs, ["n1"], etcd=True)
    with Cluster(tmp_path / "cluster", 1, secure=False, etcd="http", options=options) as cluster:
        cluster.start()
        cluster.etcd.wait_healthy(tls=ssl.create_default_context(cafile=certs / "etcd-ca.crt"))
        with cluster.etcd.grpc(ca=certs / "etcd-ca.crt") as etcd:
            etcd("KV.Put", key=b"k", value=LARGE_VALUE)
            assert etcd("KV.Range", key=b"k")["kvs"][0]["value"] == LARGE_VALUE
        url = f"https://{cluster.etcd.address()}/v3/kv/range"
        reply = curl("--cacert", certs / "etcd-ca.crt", url, body='{"key": "aw=="}')
        assert json.loads(reply)["kvs"][0]["value"] == b64(LARGE_VALUE)


@needs_curl
@pytest.mark.parametrize(
    ("options", "padding", "message"),
    [(["-H", "Origin: null"], 0, "browser requests"), ([], 3 * 2**20, "larger than max")],
)
def test_json_over_http2_is_rejected_as_over_http1(
    shared_node: Cluster, options: list[str], padding: int, message: str
) -> None:
    url = f"http://{shared_node.etcd.address()}/v3/kv/range"
    body = '{"key": "aw=="}' + padding * " "
    assert message in curl("--http2-prior-knowledge", *options, url, body=body)


def test_pings_and_unknown_frames_are_accepted_on_idle_connection(shared_node: Cluster) -> None:
    frames = raw.PREFACE + raw.frame(0xEE) + 100 * raw.frame(raw.PING, payload=b"12345678")
    with raw.connect(shared_node.etcd.address(), frames) as connection:
        acks = (frame for frame in raw.read_frames(connection) if frame.kind == raw.PING)
        assert [next(acks) for _ in range(100)] == 100 * [(raw.PING, raw.ACK, 0, b"12345678")]


def test_streams_fail_without_leader(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3, secure=False, etcd="http") as cluster, ExitStack() as stack:
        cluster.serve()
        requires_leader = stack.enter_context(cluster.etcd.grpc(hasleader="true"))
        plain = stack.enter_context(cluster.etcd.grpc())
        streams = [
            client.stream("Watch.Watch", create_request={"key": b"k"})
            for client in (requires_leader, plain)
        ]
        streams.append(requires_leader.stream("Lease.LeaseKeepAlive", ID=1))
        lines = stack.enter_context(cluster.etcd.json()).open("/v3/watch", {"create_request": {}})
        for stream in (*streams, lines):
            next(stream)
        cluster.kill("n2")
        cluster.kill("n3")
        final, retryable = "etcdserver: no leader", "etcdserver: no leader; restart the watch"
        for stream, message in zip(streams, (final, retryable, final), strict=True):
            with pytest.raises(EtcdError, match=f"^{message}$"):
                next(stream)
        error = {"grpc_code": 14, "code": 14, "message": retryable, "http_code": 503}
        error["http_status"] = "Service Unavailable"
        assert [json.loads(line) for line in lines] == [{"error": error}]
        status, reply = stack.enter_context(cluster.etcd.json())("/health", method="GET")
        assert (status, reply["health"]) == (503, "false")
        plain("KV.Range", key=b"k", serializable=True)
        with pytest.raises(EtcdError, match="no leader"):
            requires_leader("KV.Range", key=b"k", serializable=True)


def test_open_calls_get_errors_when_node_stops(fresh_node: Cluster) -> None:
    with fresh_node.etcd.grpc() as etcd:
        holder, waiter = (etcd("Lease.LeaseGrant", TTL=600)["ID"] for _ in range(2))
        etcd("Lock.Lock", name=b"l", lease=holder)
        events = etcd.stream("Watch.Watch", create_request={"key": b"l/%x" % waiter})
        next(events)
        lock_call = etcd.stream("Lock.Lock", name=b"l", lease=waiter)
        next(events)
        assert fresh_node.stop() == {"n1": 0}
        with pytest.raises(EtcdError, match="etcdserver: server stopped"):
            next(events)
        with pytest.raises(EtcdError, match="etcdserver: request timed out"):
            next(lock_call)
    assert "warning etcd" not in fresh_node.read_log("n1").split("stopping", 1)[1]
