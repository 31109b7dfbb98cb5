"""The etcd ports of the development cluster that `dkv local` runs."""

import re
import shutil
import socket
import ssl
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from dkv_services.local.etcd_ports import LocalEtcd
from tests.support.processes.local import Local
from tests.support.processes.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until


@pytest.mark.skipif(not all(map(shutil.which, ("etcdctl", "curl"))), reason="install etcdctl, curl")
def test_printed_command_and_certificates_work(tmp_path: Path) -> None:
    local = Local(tmp_path, etcd=True)
    first_port = local.etcd_port

    def run(line: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["sh", "-c", line], cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_TIMEOUT_S
        )

    try:
        local.start()
        local.wait_for("  etcdctl ")
        [etcdctl] = re.findall(r"^  etcdctl (?:.*\\\n)*.*", local.output, re.MULTILINE)
        files = " ".join(re.findall(r"--(?:cacert|cert|key) \S+", etcdctl))
        url = f"https://127.0.0.1:{first_port}/v3/kv/range"
        curl = f"""curl {files} {url} -d '{{"key": "Z3JlZXRpbmc="}}'"""
        assert f" https://127.0.0.1:{first_port} " in etcdctl
        assert run(etcdctl).stdout == "OK\n"
        assert '"aGVsbG8="' in run(curl).stdout
        assert '"aGVsbG8="' not in run(re.sub(r"--(cert|key) \S+", "", curl)).stdout
        assert (
            f"127.0.0.1:{first_port}, 127.0.0.1:{first_port + 4}, 127.0.0.1:{first_port + 5}:"
            in local.output
        )
    finally:
        assert local.stop() == 0
    assert "warning etcd" not in local.output


def test_no_command_is_printed_until_the_port_is_ready(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """An etcd port accepts connections early, but responds with 503 until it knows the leader."""
    status = 503

    class FakeEtcdPort(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            self.end_headers()

    (port,) = free_ports(1)
    certs = tmp_path / "certs"
    etcd = LocalEtcd(certs, ["n1"], port, set())
    kv = MagicMock()
    kv.__enter__.return_value.members.return_value.members = [SimpleNamespace(name="n1")]
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certs / "n1.etcd.crt", certs / "n1.etcd.key")
    with HTTPServer(("127.0.0.1", port), FakeEtcdPort) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        Thread(target=server.serve_forever).start()
        try:
            assert not etcd.announce_if_ready(lambda: kv)
            assert "etcdctl" not in capsys.readouterr().out
            status = 200
            wait_until(lambda: etcd.announce_if_ready(lambda: kv), "the commands are printed")
            assert "etcdctl" in capsys.readouterr().out
        finally:
            server.shutdown()


@pytest.mark.nightly
def test_port_in_use_is_only_a_warning(tmp_path: Path) -> None:
    local = Local(tmp_path, etcd=True)
    first_port = local.etcd_port
    with socket.create_server(("127.0.0.1", first_port + 4)):
        try:
            local.start()
            assert local.ctl("put", "greeting", "hello").returncode == 0
        finally:
            assert local.stop() == 0
    assert re.search(f"warning: .*:{first_port + 4}.*--etcd-port", local.output)
    assert "etcdctl" not in local.output


def test_missing_http2_library_is_only_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "ngh2", None)  # Makes the module appear missing.
    console = MagicMock()
    assert LocalEtcd(tmp_path, ["n1"], *free_ports(1), set(), console).options("n1") == {}
    assert re.search("without the etcd API: .*pip install", console.warn.call_args.args[0])


def test_etcd_port_is_disabled_if_its_address_is_taken_later(tmp_path: Path) -> None:
    first_port, second_port = free_ports(2)
    etcd = LocalEtcd(tmp_path / "certs", ("n1", "n2"), first_port, set())
    with socket.create_server(("127.0.0.1", first_port)):
        assert [etcd.disable_if_taken(name) for name in ("n1", "n2", "n1")] == [True, False, False]
    assert (etcd.options("n1"), etcd.options("n2")["listen-etcd"]) == (
        {},
        f"127.0.0.1:{second_port}",
    )
