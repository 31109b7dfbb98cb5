"""gRPC, the JSON gateway and the health endpoints work behind HAProxy and nginx."""

import json
import shutil
import socket
import ssl
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dkv.etcd.errors import EtcdError
from dkv.security.issuing.provisioning import provision_cluster
from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

HAPROXY_CONFIG = """
listen store
  mode http
  bind 127.0.0.1:{port}
  server n1 {node} ssl ca-file {ca} alpn {alpn}
"""
NGINX_CONFIG = """
user root;  # Ignored for other users. As root, nginx would give its files to nobody.
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
  access_log off;
  client_max_body_size 0;
  client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
  uwsgi_temp_path temp; scgi_temp_path temp;
  server {{
    listen 127.0.0.1:{grpc_port} http2;
    location / {{ grpc_pass grpcs://{node}; }}
  }}
  server {{
    listen 127.0.0.1:{json_port};
    location / {{ {json_directives} }}
  }}
}}
"""
LARGE_VALUE = bytes(500_000)


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("proxies") / "certs"
    provision_cluster(directory, ["n1"], etcd=True)
    return directory


@pytest.fixture(scope="module")
def node(certs: Path) -> Iterator[str]:
    """The address of an etcd port with TLS."""
    options = [f"--etcd-cert={certs}/n1.etcd.crt", f"--etcd-key={certs}/n1.etcd.key"]
    with Cluster(
        certs.parent / "cluster", 1, secure=False, etcd="http", options=options
    ) as cluster:
        cluster.start()
        cluster.etcd.wait_healthy(tls=ssl.create_default_context(cafile=certs / "etcd-ca.crt"))
        yield cluster.etcd.address()


@contextmanager
def run_proxy(name: str, *arguments: str | Path, port: int) -> Iterator[None]:
    program = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if program is None:
        pytest.skip(f"install {name}")

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([program, *arguments]) as process:
        try:
            wait_until(is_listening, f"{name} listens")
            yield
        finally:
            process.kill()


def check_both_protocols(grpc_port: int, json_port: int, key: bytes) -> None:
    json_key = {"key": b64encode(key).decode()}
    json_value = b64encode(LARGE_VALUE).decode()
    with (
        GrpcClient(f"127.0.0.1:{grpc_port}") as etcd,
        JsonClient(f"127.0.0.1:{json_port}") as gateway,
        JsonClient(f"127.0.0.1:{json_port}") as watcher,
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
def test_haproxy(node: str, certs: Path, tmp_path: Path, prefix: bytes, alpn: str) -> None:
    (port,) = free_ports(1)
    config = tmp_path / "haproxy.cfg"
    config.write_text(
        HAPROXY_CONFIG.format(port=port, node=node, ca=certs / "etcd-ca.crt", alpn=alpn)
    )
    with run_proxy("haproxy", "-q", "-n", "50", "-f", config, port=port):
        check_both_protocols(port, port, prefix)


@pytest.mark.parametrize(
    "json_directives",
    ["proxy_pass https://{}; proxy_buffering off;", "grpc_pass grpcs://{};"],
    ids=["JSON over HTTP/1", "JSON over HTTP/2"],
)
def test_nginx(node: str, tmp_path: Path, prefix: bytes, json_directives: str) -> None:
    grpc_port, json_port = free_ports(2)
    config = tmp_path / "nginx.conf"
    config.write_text(
        NGINX_CONFIG.format(
            grpc_port=grpc_port,
            json_port=json_port,
            node=node,
            json_directives=json_directives.format(node),
        )
    )
    with run_proxy("nginx", "-p", tmp_path, "-e", "stderr", "-c", config, port=json_port):
        check_both_protocols(grpc_port, json_port, prefix)
