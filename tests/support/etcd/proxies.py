"""Runs HAProxy or nginx in front of an etcd port, configured as in docs/etcd-clients.md."""

import re
import shutil
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from dkv_services.certs.provisioning import provision_cluster
from tests.support.etcd.clients import Endpoint
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

PROXIES = ("haproxy", "nginx")

# Runs a test directly, and in the nightly suite also through each proxy. The test connects with
# the fixtures `etcd`, `gateway` or `route_to`.
also_through_proxies = pytest.mark.parametrize(
    "proxy",
    [
        pytest.param(None, id="direct"),
        *(pytest.param(name, marks=pytest.mark.nightly) for name in PROXIES),
    ],
)

_DOCUMENTATION = Path(__file__).parents[3] / "docs/etcd-clients.md"
_DOCUMENTED_CONFIGS = {
    "haproxy": r"```text\n(global\n.*?)```",
    "haproxy-tcp": r"```text\n(listen etcd\n.*?)```",
    "nginx": r"```nginx\n(.*?)```",
}
_NGINX_MAIN_CONFIG = """
user root;  # Ignored for other users. As root, nginx would give its files to nobody.
daemon off;
master_process off;
pid nginx.pid;
events {{ worker_connections 4000; }}
http {{
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    {}
}}
"""
_EDITS_FOR_NODE_WITHOUT_TLS = {
    "haproxy": {"ssl ca-file /etc/proxy/etcd-ca.crt alpn h2,http/1.1": "proto h2"},
    "nginx": {"grpcs://": "grpc://", "https://": "http://"},
}


@contextmanager
def run_proxy(
    name: str, nodes: Sequence[Endpoint], directory: Path, edits: Mapping[str, str] | None = None
) -> Iterator[Endpoint]:
    """Run a proxy in front of `nodes`, or skip the test if that proxy is not installed.

    Args:
        name: One of `PROXIES`, or "haproxy-tcp", which leaves TLS to the nodes.
        nodes: The etcd ports of one cluster.
        directory: An empty directory for the proxy's files.
        edits: Parts of the documented configuration, and their replacements.
    """
    package = name.removesuffix("-tcp")
    program = shutil.which(package) or shutil.which(package, path="/usr/sbin")
    if program is None:
        pytest.skip(f"install {package}")
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    ca = nodes[0].ca if name == "haproxy-tcp" else _issue_certificate(directory)

    [config] = re.findall(_DOCUMENTED_CONFIGS[name], _DOCUMENTATION.read_text(), re.DOTALL)
    config = _edit(config, edits or {})
    if nodes[0].ca is None:
        config = _edit(config, _EDITS_FOR_NODE_WITHOUT_TLS[name])
    else:
        shutil.copy(nodes[0].ca, directory / "etcd-ca.crt")
    [server] = re.findall(r" +server n1.*\n", config)
    servers = "".join(
        _edit(server, {"n1.example.com:2379": node.address}).replace(" n1 ", f" n{number} ")
        for number, node in enumerate(nodes, 1)
    )
    config = _edit(config, {server: servers}).replace("/etc/proxy/", f"{directory}/")
    file = directory / "proxy.conf"
    if package == "haproxy":
        file.write_text(_edit(config, {"bind :2379": f"bind {address}"}))
        arguments = ["-n", "500", "-f", str(file)]
    else:
        config = _edit(config, {"listen 2379": f"listen {address}"})
        file.write_text(_NGINX_MAIN_CONFIG.format(config))
        arguments = ["-p", str(directory), "-e", "stderr", "-c", str(file)]

    def is_listening() -> bool:
        assert process.poll() is None, f"{name} has exited; see its output"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([program, *arguments]) as process:
        try:
            wait_until(is_listening, f"{name} listens")
            yield Endpoint(address, ca)
        finally:
            process.kill()


def _issue_certificate(directory: Path) -> Path:
    """Write proxy.pem, and return the certificate of its CA."""
    certs = directory / "certs"
    provision_cluster(certs, ["proxy"], etcd=True)
    parts = [(certs / f"proxy.etcd.{suffix}").read_bytes() for suffix in ("crt", "key")]
    (directory / "proxy.pem").write_bytes(b"".join(parts))
    return certs / "etcd-ca.crt"


def _edit(config: str, edits: Mapping[str, str]) -> str:
    for original, replacement in edits.items():
        assert original in config, f"{_DOCUMENTATION.name} no longer has {original!r}"
        config = config.replace(original, replacement)
    return config
