"""Handshakes with the etcd port's TLS, in memory."""

import ssl
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("cryptography", reason="cryptography is not installed")

from dkv.etcd.transport.tls import ServerTls
from dkv.security.errors import CertificateError
from tests.support.x509_authority import OtherAuthority
from tests.unit.cli.certs.test_command import CertificateDirectory

Pair = tuple[Path, Path]


def names(tls: ServerTls, ca: Path, pair: Pair | None = None) -> tuple[str, str]:
    """Return the names that client and server see of each other. Raises `ssl.SSLError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ca)
    if pair:
        context.load_cert_chain(*pair)
    there = ssl.MemoryBIO()
    back = ssl.MemoryBIO()
    client = context.wrap_bio(back, there, server_hostname="localhost")
    server = tls.context.wrap_bio(there, back, server_side=True)
    for end in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return name_in(client.getpeercert()), name_in(server.getpeercert())


def name_in(certificate: Any) -> str:
    return str(certificate["subject"][0][0][1]) if certificate else ""


def test_of_dkvs_own_files_a_node_is_no_user_and_a_user_is_no_node(tmp_path: Path) -> None:
    CertificateDirectory(tmp_path).make("cluster", "n1", "--etcd")
    ca = tmp_path / "etcd-ca.crt"
    node, user = ((tmp_path / f"{x}.etcd.crt", tmp_path / f"{x}.etcd.key") for x in ("n1", "admin"))
    tls = ServerTls(*node, ca)
    assert names(tls, ca) == ("etcd port of dkv", "")
    assert names(tls, ca, user) == ("etcd port of dkv", "admin")
    with pytest.raises(ssl.SSLError, match="purpose"):
        names(tls, ca, node)
    with pytest.raises(ssl.SSLError, match="purpose"):
        names(ServerTls(*user, ca), ca)


@pytest.mark.parametrize("is_rsa", [False, True])
def test_chains_of_another_authority_work(tmp_path: Path, is_rsa: bool) -> None:
    root = OtherAuthority(tmp_path, "root")
    middle = OtherAuthority(tmp_path, "middle", root)
    port, web = (middle.pair(name, is_rsa=is_rsa) for name in ("port", "web"))
    for trusted in (root, middle):
        assert names(ServerTls(*port, trusted.file), root.file, web) == ("port", "web")
    assert names(ServerTls(*port, None), root.file, web) == ("port", "")
    with pytest.raises(ssl.SSLError):
        names(ServerTls(*port, middle.file), root.file, root.pair("beside"))


def test_new_files_count_once_they_are_whole(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old = OtherAuthority(tmp_path, "old")
    new = OtherAuthority(tmp_path, "new")
    old_user = old.pair("anna")
    new_user = new.pair("bert")
    ca = tmp_path / "ca"
    ca.write_bytes(old.file.read_bytes())
    cert, key = old.pair("first")
    tls = ServerTls(cert, key, ca)
    next_cert, next_key = (path.read_bytes() for path in new.pair("second"))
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
        assert names(tls, old.file, old_user) == ("first", "anna")
    assert "keeps the TLS files that it had" in capsys.readouterr().err
    tls.refresh()
    assert capsys.readouterr().err == ""
    ca.write_bytes(new.file.read_bytes())
    tls.refresh()
    assert names(tls, new.file, new_user) == ("second", "bert")
    with pytest.raises(ssl.SSLError):
        names(tls, new.file, old_user)


def test_the_end_of_a_certificate_is_told_daily_until_it_is_renewed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    authority = OtherAuthority(tmp_path, "root")
    day_s = 86_400
    tls = ServerTls(*authority.pair("port", valid_s=40 * day_s + day_s // 2), None)
    now_s = int(time.time())

    def said(days: int) -> str:
        tls.warn_of_end(now_s + days * day_s)
        return capsys.readouterr().err

    assert said(10) == ""
    assert "in 29 days" in said(11)
    assert said(11) == ""
    assert "in 28 days" in said(12)
    assert "port.other.crt expired on" in said(41)
    authority.pair("port", valid_s=100 * day_s)
    tls.refresh()
    assert "warning" not in said(13)
    assert "in 20 days" in said(79) + said(80)


def test_bad_files_at_the_start_are_named(tmp_path: Path) -> None:
    authority = OtherAuthority(tmp_path, "root")
    cert, key = authority.pair("port")
    with pytest.raises(CertificateError, match=r"port\.other\.crt and .*key values mismatch"):
        ServerTls(cert, authority.pair("web")[1], None)
    with pytest.raises(CertificateError, match=r"port\.other\.key is not .* an authority"):
        ServerTls(cert, key, key)
