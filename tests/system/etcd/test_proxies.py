"""gRPC, the JSON gateway and the health endpoints work behind HAProxy and nginx.

The proxies are configured as documented, and with variations. Tests in other files also run through
them if they are marked with `also_through_proxies`.
"""

import json
import socket
from base64 import b64encode
from pathlib import Path

import pytest

from dkv_services.etcd.errors import EtcdError
from tests.support.etcd.clients import Endpoint, GrpcClient
from tests.support.etcd.proxies import PROXIES, run_proxy
from tests.support.processes.cluster import Cluster, StartCluster
from tests.support.waiting import wait_until

LARGE_VALUE = bytes(500_000)


def check_both_protocols(endpoint: Endpoint, key: bytes) -> None:
    json_key = {"key": b64encode(key).decode()}
    json_value = b64encode(LARGE_VALUE).decode()
    with (
        endpoint.grpc() as etcd,
        endpoint.json() as gateway,
        endpoint.json() as watcher,
        etcd.stream("Watch.Watch", create_request={"key": key}) as events,
    ):
        assert next(events)["created"]
        lines = watcher.open("/v3/watch", {"create_request": json_key})
        assert json.loads(next(lines))["result"]["created"]
        assert gateway("/v3/kv/put", json_key | {"value": json_value})[0] == 200
        assert next(events)["events"][0]["kv"]["value"] == LARGE_VALUE
        assert json.loads(next(lines))["result"]["events"][0]["kv"]["value"] == json_value
        assert etcd("KV.Range", key=key)["kvs"][0]["value"] == LARGE_VALUE

        with pytest.raises(EtcdError, match="key is not provided"):
            etcd("KV.Range")
        assert gateway("/v3/kv/range")[1]["message"] == "etcdserver: key is not provided"
        assert gateway("/health?serializable=true", method="GET")[1]["health"] == "true"
        assert "etcdserver" in gateway("/version", {}, "GET")[1]  # Patroni sends this body.
        assert gateway("/v3/kv/range", method="GET")[0] == 405
        assert b"etcd_server_has_leader 1" in gateway.open("/metrics", method="GET").read()
        assert gateway("/v2/keys", method="GET")[0] == 404


@pytest.mark.parametrize("alpn", ["h2,http/1.1", "http/1.1,h2", "h2"])
def test_haproxy(tls_node: Cluster, tmp_path: Path, prefix: bytes, alpn: str) -> None:
    edits = {"etcd-ca.crt alpn h2,http/1.1": f"etcd-ca.crt alpn {alpn}"}
    with run_proxy("haproxy", [tls_node.etcd.endpoint()], tmp_path, edits) as endpoint:
        check_both_protocols(endpoint, prefix)


@pytest.mark.parametrize(
    "edits",
    [{}, {"proxy_pass https:": "grpc_pass grpcs:"}],
    ids=["JSON over HTTP/1", "JSON over HTTP/2"],
)
def test_nginx(tls_node: Cluster, tmp_path: Path, prefix: bytes, edits: dict[str, str]) -> None:
    with run_proxy("nginx", [tls_node.etcd.endpoint()], tmp_path, edits) as endpoint:
        check_both_protocols(endpoint, prefix)


def put_on_new_connections(endpoint: Endpoint, protocol: str) -> None:
    """Write often enough for the proxy to choose each of three nodes."""
    for _ in range(3):
        if protocol == "grpc":
            with endpoint.grpc() as etcd:
                etcd("KV.Put", key=b"k")
        else:
            with endpoint.json() as gateway:
                assert gateway.open("/v3/kv/put", {"key": "aw=="}).status == 200


@pytest.mark.parametrize("name", [*PROXIES, "haproxy-tcp"])
def test_stopped_node_fails_no_call(start_cluster: StartCluster, tmp_path: Path, name: str) -> None:
    cluster = start_cluster(etcd="https", options=["--etcd-open"])
    with run_proxy(name, list(map(cluster.etcd.endpoint, cluster.names)), tmp_path) as endpoint:
        put_on_new_connections(endpoint, "grpc")
        cluster.stop(cluster.follower())
        put_on_new_connections(endpoint, "grpc")
        put_on_new_connections(endpoint, "json")
    assert not any("TLS handshake" in cluster.read_log(node) for node in cluster.names)


@pytest.mark.nightly
@pytest.mark.parametrize("protocol", ["grpc", "json"])
@pytest.mark.parametrize("name", PROXIES)
def test_silent_host_fails_no_call(
    tls_node: Cluster, tmp_path: Path, name: str, protocol: str
) -> None:
    node = tls_node.etcd.endpoint()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        silent = Endpoint(f"127.0.0.1:{listener.getsockname()[1]}", node.ca)
        with run_proxy(name, [silent, node], tmp_path) as endpoint:
            put_on_new_connections(endpoint, protocol)


@pytest.mark.nightly
def test_haproxy_avoids_node_without_leader(
    tls_node: Cluster, start_cluster: StartCluster, tmp_path: Path
) -> None:
    def is_ready(endpoint: Endpoint) -> bool:
        with endpoint.json() as gateway:
            return gateway.open("/readyz", method="GET").status == 200

    leaderless = start_cluster(etcd="https", options=["--etcd-open"])
    leaderless.kill("n2")
    leaderless.kill("n3")
    wait_until(lambda: not is_ready(leaderless.etcd.endpoint()), "n1 has no leader")
    both_cas = tmp_path / "both.crt"
    both_cas.write_bytes(leaderless.etcd.ca.read_bytes() + tls_node.etcd.ca.read_bytes())
    nodes = [Endpoint(cluster.etcd.address(), both_cas) for cluster in (leaderless, tls_node)]
    with run_proxy("haproxy", nodes, tmp_path) as endpoint:
        wait_until(lambda: all(is_ready(endpoint) for _ in nodes), "HAProxy avoids that node")
        put_on_new_connections(endpoint, "grpc")


def test_tcp_mode_passes_client_certificate(start_cluster: StartCluster, tmp_path: Path) -> None:
    node = start_cluster(1, etcd="https", options=["--etcd-client-cert-auth"])
    cert, key = node.etcd.certify("web")
    node.ctl("access grant web --write k")
    with (
        run_proxy("haproxy-tcp", [node.etcd.endpoint()], tmp_path) as endpoint,
        GrpcClient(endpoint.address, ca=endpoint.ca, cert=cert, key=key) as etcd,
    ):
        etcd("KV.Put", key=b"k")
    assert "TLS handshake" not in node.read_log("n1")
