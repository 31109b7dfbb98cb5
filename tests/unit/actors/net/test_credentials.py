"""Reloading a running node's certificates, automatically or on SIGHUP, and related warnings.

The trust file holds the CA's public key and the server certificates that clients accept. All nodes
share the "server" certificate, with which they serve clients.

`use_renewed` is the automatic reload, which refuses changed keys. `reload` is what SIGHUP calls.
"""

import time
from pathlib import Path

import pytest

from dkv.security.errors import CertificateError
from dkv.security.issuing.authority import DAY_S
from dkv.security.issuing.directory import CertificateDirectory, ensure_cluster_certificates
from dkv_actors.net.credentials import LoadedCredentials, NodeCredentials
from dkv_actors.settings import CertificateFiles, Settings

NOW_S = int(time.time())


class NodeCertificates:
    """A certificate directory and the credentials that node n1 has loaded from it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with self.open() as directory:
            list(ensure_cluster_certificates(directory, ("n1", "n2")))
        trust = path / "trust"
        files = (path / "n1.cert", path / "n1.key")
        files = CertificateFiles(*files, trust, path / "server.cert", path / "server.key", trust)
        settings = Settings("n1", path, files=files)
        self.credentials = NodeCredentials(settings)

    def open(self, now_s: int = NOW_S) -> CertificateDirectory:
        return CertificateDirectory(self.path, now_s * 1_000, lambda _path: None, create=True)

    @property
    def expiries(self) -> dict[str, int]:
        return {
            Path(source).name: expiry for source, expiry in self.credentials.keys.expiries.items()
        }


@pytest.fixture
def certs(tmp_path: Path) -> NodeCertificates:
    return NodeCertificates(tmp_path / "certs")


def key_material(keys: LoadedCredentials) -> object:
    """Return the node's key pairs for its peer and client ports, and all nodes' public keys."""
    return keys.peer, keys.server, keys.by_name


def test_renewed_certificates_load_without_sighup(certs: NodeCertificates) -> None:
    before = certs.credentials.keys
    with certs.open(NOW_S + 9 * DAY_S) as directory:
        directory.certify("n1", "node", renew=True)
        directory.certify("n2", "node", renew=True)
    certs.credentials.use_renewed()
    assert certs.expiries["n1.cert"] == certs.expiries["peer:n2"] == NOW_S + 374 * DAY_S
    assert key_material(certs.credentials.keys) == key_material(before)


def poll_twice(certs: NodeCertificates) -> list[bool]:
    return [certs.credentials.have_files_changed() for _ in range(2)]


def test_change_is_reported_once_after_files_are_stable(certs: NodeCertificates) -> None:
    assert poll_twice(certs) == [False, False]
    (certs.path / "n1.key").write_bytes(b"")
    assert poll_twice(certs) == [False, True]
    with pytest.raises(CertificateError):
        certs.credentials.use_renewed()
    assert poll_twice(certs) == [False, False]


def test_files_loaded_by_sighup_are_not_reported_as_changed(certs: NodeCertificates) -> None:
    with certs.open() as directory:
        directory.rekey("n1")
    certs.credentials.reload()
    assert poll_twice(certs) == [False, False]


def test_new_node_certificate_loads_without_sighup(certs: NodeCertificates) -> None:
    with certs.open() as directory:
        directory.certify("n3", "node")
    assert poll_twice(certs) == [False, True]
    certs.credentials.use_renewed()
    assert "peer:n3" in certs.expiries


def test_new_key_requires_sighup_even_after_partial_copy(certs: NodeCertificates) -> None:
    with certs.open() as directory:
        directory.rekey("n2")
    text = (certs.path / "n2.cert").read_bytes()
    for file in certs.path.glob("n2*.cert"):
        file.write_bytes(text[: len(text) // 2])
    certs.credentials.use_renewed()
    (certs.path / "n2.cert").write_bytes(text)
    with pytest.raises(CertificateError, match="SIGHUP"):
        certs.credentials.use_renewed()


@pytest.mark.parametrize("name", ["n1", "n2", "server"])
def test_new_keys_require_sighup(certs: NodeCertificates, name: str) -> None:
    """Changing a key closes connections, so the operator must choose the moment."""
    before = certs.credentials.keys
    with certs.open() as directory:
        directory.rekey(name)
    with pytest.raises(CertificateError, match="send SIGHUP to load the new keys"):
        certs.credentials.use_renewed()
    assert certs.credentials.keys is before
    certs.credentials.reload()
    assert key_material(certs.credentials.keys) != key_material(before)


def test_corrupt_file_is_reported_while_running(certs: NodeCertificates) -> None:
    (certs.path / "n1.key").write_bytes(b"")
    with pytest.raises(CertificateError, match=r"n1\.key"):
        certs.credentials.use_renewed()


def test_warnings_cover_expiry_clock_skew_and_ignored_files(certs: NodeCertificates) -> None:
    warnings_at = certs.credentials.warnings
    assert warnings_at(NOW_S) == ""
    assert "n1.cert expires on" in warnings_at(NOW_S + 340 * DAY_S)
    assert "n1.cert expired on" in warnings_at(NOW_S + 366 * DAY_S)
    assert f"run `dkvctl certs renew --dir {certs.path}`" in warnings_at(NOW_S + 366 * DAY_S)
    assert "correct the clock" in warnings_at(NOW_S - DAY_S)
    (certs.path / "junk.cert").write_bytes(b"junk")
    certs.credentials.reload()
    assert "ignoring certificate file: " in warnings_at(NOW_S)
    assert "junk.cert" in warnings_at(NOW_S)


def test_an_expired_certificate_admits_no_new_member_but_its_key_stays_known(
    certs: NodeCertificates,
) -> None:
    with certs.open(NOW_S - 400 * DAY_S) as directory:
        directory.certify("n3", "node", days=9)
    certs.credentials.reload()
    keys = certs.credentials.keys
    # `peers` has only the nodes with a valid certificate, and `by_name` also the expired ones.
    assert sorted(keys.peers.values()) == ["n1", "n2"]
    assert sorted(keys.by_name) == ["n1", "n2", "n3"]
