"""Reloading a running node's certificates, and related warnings.

All nodes share the "server" certificate, with which they serve clients.
"""

import shutil
import time
from pathlib import Path

import pytest
from zmq.utils import z85

from dkv._protocol.errors import InvalidRequestError
from dkv._security.errors import CertificateError
from dkv._security.identity import load_certificate
from dkv._security.trust_file import load_trust
from dkv_actors.runtime.net.credentials import LoadedCredentials, NodeCredentials
from dkv_actors.runtime.settings import CertificateFiles, Settings
from dkv_services.certs.authority import DAY_S
from dkv_services.certs.directory import CertificateDirectory, ensure_cluster_certificates
from dkv_services.certs.rotation import rotate
from tests.support.processes.cluster import issue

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

    def rotate(self, *steps: str) -> None:
        with self.open() as directory:
            for step in steps:
                list(rotate(directory, step, {}, lambda _path: None))

    def check_reload_fails(self, message: str) -> None:
        before = self.credentials.keys
        with pytest.raises(CertificateError, match=message):
            self.credentials.reload()
        assert self.credentials.keys is before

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
    return keys.peer, keys.server, keys.peers


def test_renewed_certificates_load(certs: NodeCertificates) -> None:
    before = certs.credentials.keys
    with certs.open(NOW_S + 9 * DAY_S) as directory:
        directory.certify("n1", "node", renew=True)
        directory.certify("n2", "node", renew=True)
    certs.credentials.reload()
    assert certs.expiries["n1.cert"] == certs.expiries["peer:n2"] == NOW_S + 374 * DAY_S
    assert key_material(certs.credentials.keys) == key_material(before)


def poll_twice(certs: NodeCertificates) -> list[bool]:
    return [certs.credentials.have_files_changed() for _ in range(2)]


def test_change_is_reported_once_after_files_are_stable(certs: NodeCertificates) -> None:
    assert poll_twice(certs) == [False, False]
    (certs.path / "n1.key").write_bytes(b"")
    assert poll_twice(certs) == [False, True]
    with pytest.raises(CertificateError):
        certs.credentials.reload()
    assert poll_twice(certs) == [False, False]


def test_files_just_loaded_are_not_reported_as_changed(certs: NodeCertificates) -> None:
    with certs.open() as directory:
        directory.rekey("n1")
    certs.credentials.reload()
    assert poll_twice(certs) == [False, False]


def test_new_node_certificate_loads(certs: NodeCertificates) -> None:
    with certs.open() as directory:
        directory.certify("n3", "node")
    assert poll_twice(certs) == [False, True]
    certs.credentials.reload()
    assert "peer:n3" in certs.expiries


def test_old_certificates_are_trusted_until_rotation_finishes(certs: NodeCertificates) -> None:
    credentials = certs.credentials
    trust = load_trust(certs.path / "trust")
    old = [
        load_certificate(certs.path / f"{name}.cert", trust, None, ("node", "admin"))
        for name in ("n2", "admin")
    ]
    for step in ("start", "clients", "nodes"):
        certs.rotate(step)
        credentials.reload()
        assert credentials.is_trusted_peer(old[0].text)
        assert credentials.keys.public.server == (certs.path / "server.cert").read_bytes()
        for cert in old:
            principal = credentials.verify(cert.text, z85.encode(cert.curve_key).decode(), NOW_S)
            assert principal.issuer == trust.authority_keys[0]
    certs.rotate("finish")
    credentials.reload()
    assert not credentials.is_trusted_peer(old[0].text)
    for cert in old:
        with pytest.raises(InvalidRequestError):
            credentials.verify(cert.text, z85.encode(cert.curve_key).decode(), NOW_S)


@pytest.mark.parametrize(("step", "message"), [("nodes", "older key"), ("finish", "older than")])
def test_stale_copy_does_not_undo_step(
    certs: NodeCertificates, tmp_path: Path, step: str, message: str
) -> None:
    certs.rotate("start", "clients")
    certs.credentials.reload()
    stale = shutil.copytree(certs.path, tmp_path / "stale")
    certs.rotate("nodes", step)
    certs.credentials.reload()
    shutil.rmtree(certs.path)
    stale.rename(certs.path)
    certs.check_reload_fails(message)


def test_files_of_other_cluster_are_not_loaded(certs: NodeCertificates) -> None:
    shutil.rmtree(certs.path)
    NodeCertificates(certs.path)
    certs.check_reload_fails("different CA directory")


def test_missed_rotation_needs_restart(certs: NodeCertificates) -> None:
    certs.rotate("start", "clients", "nodes", "finish")
    certs.check_reload_fails("restart it")


def test_server_key_that_clients_do_not_pin_is_not_loaded(certs: NodeCertificates) -> None:
    with certs.open() as directory:
        for path in certs.path.glob("server.*"):
            path.unlink()
        issue(directory.authority(), certs.path, "server", "server")
    certs.check_reload_fails("clients would reject")


def test_corrupt_file_is_reported_while_running(certs: NodeCertificates) -> None:
    (certs.path / "n1.key").write_bytes(b"")
    with pytest.raises(CertificateError, match=r"n1\.key"):
        certs.credentials.reload()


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
    # `peers` has only the nodes with a valid certificate, and `public` also the expired ones.
    assert sorted(keys.peers.values()) == ["n1", "n2"]
    assert sorted(file.name for file in keys.public.nodes) == ["n1", "n2", "n3"]


def test_trust_file_of_an_outdated_directory_is_refused(
    certs: NodeCertificates, tmp_path: Path
) -> None:
    """A rotation is started again in a backup from before the step start."""
    backup = NodeCertificates(shutil.copytree(certs.path, tmp_path / "backup"))
    certs.rotate("start")
    certs.credentials.reload()
    backup.rotate("start")
    shutil.copy(backup.path / "trust", certs.path)
    certs.check_reload_fails("outdated copy of the CA directory")


def test_later_trust_file_must_keep_the_newest_ca(certs: NodeCertificates) -> None:
    first = load_trust(certs.path / "trust")
    certs.rotate("start")
    certs.credentials.reload()
    (certs.path / "trust").write_bytes(first._replace(generation=3).text)
    certs.check_reload_fails("does not succeed")


def test_trust_file_must_keep_the_server_key(certs: NodeCertificates) -> None:
    trust = load_trust(certs.path / "trust")
    (certs.path / "trust").write_bytes(trust._replace(server_certificates=()).text)
    certs.check_reload_fails("does not succeed")


def test_trust_file_from_before_a_renewal_of_the_ca_is_refused(certs: NodeCertificates) -> None:
    before = load_trust(certs.path / "trust")
    with certs.open(before.authorities[0].not_after - DAY_S) as directory:
        assert directory.ensure_authority(1, lambda: None) == "renewed"
    certs.credentials.reload()
    (certs.path / "trust").write_bytes(before.text)
    certs.check_reload_fails("is older")
