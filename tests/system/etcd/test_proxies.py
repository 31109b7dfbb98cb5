"""gRPC, the JSON gateway and the health endpoints work behind HAProxy and nginx.

The proxies are configured as documented, and with variations. Tests in other files also run through
them if they are marked with `also_through_proxies`.
"""

import json
from base64 import b64encode
from pathlib import Path

import pytest

from dkv_services.etcd.errors import EtcdError
from tests.support.etcd.clients import Endpoint
from tests.support.etcd.proxies import run_proxy
from tests.support.processes.cluster import Cluster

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
    with run_proxy("haproxy", tls_node.etcd.endpoint(), tmp_path, edits) as endpoint:
        check_both_protocols(endpoint, prefix)


@pytest.mark.parametrize(
    "edits",
    [{}, {"proxy_pass https:": "grpc_pass grpcs:"}],
    ids=["JSON over HTTP/1", "JSON over HTTP/2"],
)
def test_nginx(tls_node: Cluster, tmp_path: Path, prefix: bytes, edits: dict[str, str]) -> None:
    with run_proxy("nginx", tls_node.etcd.endpoint(), tmp_path, edits) as endpoint:
        check_both_protocols(endpoint, prefix)
