"""Handshakes with the etcd port's TLS, in memory."""

import asyncio
import ssl
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

pytest.importorskip("cryptography", reason="cryptography is not installed")

from click.testing import CliRunner

from dkv._security.errors import CertificateError
from dkv_cli.ctl.main import cli
from dkv_services.etcd.budgets import Budgets
from dkv_services.etcd.transport.connection import EtcdConnection, EtcdConnections
from dkv_services.etcd.transport.tls import ServerTls, describe_handshake_error
from tests.support.certificates.x509_authority import ExternalAuthority


def handshake(
    tls: ServerTls, ca: Path, cert_and_key: tuple[Path, Path] | None = None
) -> tuple[str, str]:
    """Return the verified common names of server and client. Raises `ssl.SSLError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ca)
    if cert_and_key:
        context.load_cert_chain(*cert_and_key)
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = context.wrap_bio(to_client, to_server, server_hostname="localhost")
    server = tls.context.wrap_bio(to_server, to_client, server_side=True)
    for peer in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            peer.do_handshake()
    return common_name(client.getpeercert()), common_name(server.getpeercert())


def common_name(certificate: Any) -> str:
    return str(certificate["subject"][0][0][1]) if certificate else ""


def test_node_and_user_certificates_are_not_interchangeable(tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, ["certs", "cluster", "n1", "--etcd", f"--dir={tmp_path}"])
    assert result.exit_code == 0, result.output
    ca = tmp_path / "etcd-ca.crt"
    node, user = (
        (tmp_path / f"{name}.etcd.crt", tmp_path / f"{name}.etcd.key") for name in ("n1", "admin")
    )
    tls = ServerTls(*node, ca)
    assert handshake(tls, ca) == ("etcd port of dkv", "")
    assert handshake(tls, ca, user) == ("etcd port of dkv", "admin")
    with pytest.raises(ssl.SSLError, match="purpose"):
        handshake(tls, ca, node)
    with pytest.raises(ssl.SSLError, match="purpose"):
        handshake(ServerTls(*user, ca), ca)


@pytest.mark.parametrize("is_rsa", [False, pytest.param(True, marks=pytest.mark.ci)])
def test_certificate_chains_from_external_ca_are_accepted(tmp_path: Path, is_rsa: bool) -> None:
    root = ExternalAuthority(tmp_path, "root")
    intermediate = ExternalAuthority(tmp_path, "middle", root)
    server_files, web = (intermediate.issue(name, is_rsa=is_rsa) for name in ("port", "web"))
    for trusted in (root, intermediate):
        assert handshake(ServerTls(*server_files, trusted.file), root.file, web) == ("port", "web")
    assert handshake(ServerTls(*server_files, None), root.file, web) == ("port", "")
    with pytest.raises(ssl.SSLError):
        handshake(ServerTls(*server_files, intermediate.file), root.file, root.issue("beside"))


def test_rejected_client_certificate_is_explained(tmp_path: Path) -> None:
    ca = ExternalAuthority(tmp_path, "root")
    tls = ServerTls(*ca.issue("port"), ca.file)
    for files, expected in (
        (ca.issue("old", valid_s=-1), "(certificate has expired); renew it"),
        (ExternalAuthority(tmp_path, "other").issue("web"), "use one from the CA in"),
    ):
        with pytest.raises(ssl.SSLError) as caught:
            handshake(tls, ca.file, files)
        assert expected in describe_handshake_error(caught.value)


@pytest.mark.parametrize("reason", ["SSLV3_ALERT_BAD_CERTIFICATE", "TLSV1_ALERT_UNKNOWN_CA"])
def test_alert_from_client_points_to_its_ca_file(reason: str) -> None:
    error = ssl.SSLError()
    error.reason = reason
    assert "check the client's --cacert" in describe_handshake_error(error)


def test_missing_client_certificate_is_explained() -> None:
    error = ssl.SSLError()
    error.reason = "PEER_DID_NOT_RETURN_A_CERTIFICATE"
    assert "the client sent no certificate" in describe_handshake_error(error)


@pytest.mark.ci
def test_changed_files_are_loaded_only_when_all_are_valid(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = ExternalAuthority(tmp_path, "old")
    new = ExternalAuthority(tmp_path, "new")
    old_user = old.issue("anna")
    new_user = new.issue("bert")
    ca = tmp_path / "ca"
    ca.write_bytes(old.file.read_bytes())
    cert, key = old.issue("first")
    tls = ServerTls(cert, key, ca)
    next_cert, next_key = (path.read_bytes() for path in new.issue("second"))
    for path, content in (
        (cert, b""),
        (cert, next_cert[:300]),
        (cert, next_cert),  # the key is still the old one
        (ca, new.file.read_bytes()[:300]),
        (key, next_key),
        (ca, None),
    ):
        path.unlink()
        if content is not None:
            path.write_bytes(content)
        tls.refresh()
        assert handshake(tls, old.file, old_user) == ("first", "anna")
    assert "keeping the current ones" in caplog.text
    caplog.clear()
    tls.refresh()
    assert not caplog.records
    ca.write_bytes(new.file.read_bytes())
    tls.refresh()
    assert handshake(tls, new.file, new_user) == ("second", "bert")
    with pytest.raises(ssl.SSLError):
        handshake(tls, new.file, old_user)


def test_expiry_warning_repeats_daily_until_renewal(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = ExternalAuthority(tmp_path, "root")
    day_s = 86_400
    tls = ServerTls(*authority.issue("port", valid_s=40 * day_s + day_s // 2), None)
    now_s = int(time.time())

    def log_after_days(days: int) -> str:
        caplog.clear()
        tls.warn_if_expiring(now_s + days * day_s)
        return caplog.text

    assert log_after_days(10) == ""
    assert "in 29 days" in log_after_days(11)
    assert log_after_days(11) == ""
    assert "in 28 days" in log_after_days(12)
    assert "port.other.crt expired on" in log_after_days(41)
    authority.issue("port", valid_s=100 * day_s)
    tls.refresh()
    assert log_after_days(13) == ""
    assert "in 20 days" in log_after_days(79) + log_after_days(80)


def test_startup_error_names_the_invalid_file(tmp_path: Path) -> None:
    authority = ExternalAuthority(tmp_path, "root")
    cert, key = authority.issue("port")
    with pytest.raises(CertificateError, match=r"port\.other\.crt with key .*key values mismatch"):
        ServerTls(cert, authority.issue("web")[1], None)
    with pytest.raises(CertificateError, match=r"cannot load the client CA .*port\.other\.key"):
        ServerTls(cert, key, key)


def connect(
    connections: EtcdConnections,
    tls: ServerTls,
    files: tuple[Path, Path] | None,
    round_trips: int = 2,
) -> EtcdConnection:
    """Open a connection in memory. Its handshake takes two round trips."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if files:
        context.load_cert_chain(*files)
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = context.wrap_bio(to_client, to_server)
    connection = connections.open(tls=tls.context)
    connection.connection_made(Mock(write=to_client.write, is_closing=lambda: False))
    for _ in range(round_trips):
        with suppress(ssl.SSLWantReadError):
            client.do_handshake()
        data = to_server.read()
        connection.get_buffer(0)[: len(data)] = data
        connection.buffer_updated(len(data))
        connection.parse_input()
    return connection


def test_removing_a_ca_closes_only_the_connections_that_may_rely_on_it(tmp_path: Path) -> None:
    old = ExternalAuthority(tmp_path, "old")
    new = ExternalAuthority(tmp_path, "new")
    ca = tmp_path / "ca"
    ca.write_bytes(new.file.read_bytes() + old.file.read_bytes())
    tls = ServerTls(*new.issue("port"), ca)

    async def check() -> None:
        connections = EtcdConnections(100, Budgets(), Mock())
        opened = {
            "old": connect(connections, tls, old.issue("a")),
            "chain": connect(connections, tls, ExternalAuthority(tmp_path, "i", old).issue("b")),
            "unfinished": connect(connections, tls, old.issue("c"), round_trips=1),
            "new": connect(connections, tls, new.issue("d")),
            "password": connect(connections, tls, None),
        }

        def survivors(*trusted: ExternalAuthority) -> set[str]:
            ca.write_bytes(b"".join(authority.file.read_bytes() for authority in trusted))
            tls.refresh(connections.drop_untrusted)
            return {name for name, connection in opened.items() if not connection.is_closing()}

        assert survivors(old, new) == opened.keys()
        assert survivors(new) == {"new", "password"}
        assert survivors(ExternalAuthority(tmp_path, "new")) == {"password"}, "another key"

    asyncio.run(check())
