"""Tests for bundles: single files with a client's certificate, key, trust file and endpoints.

`--lock` encrypts a key with a passphrase.
"""

import os
import stat
import time
from pathlib import Path

import pytest

from dkv._host.files import HAS_FILE_MODES
from dkv._security.identity import load_certificate
from dkv._security.secrets import derive_encryption_key
from dkv.client import CertificateError, Client, Code, Misconfigured
from dkv.client._config.bundle import MAX_BUNDLE_BYTES, load_bundle
from dkv.client._config.caller_identity import load_caller_identity
from dkv.client._config.contexts import Context
from dkv.client._config.credentials import CredentialFiles
from dkv_cli.ctl.options import GlobalOptions
from dkv_cli.exit_codes import Exit
from dkv_services.admin.contexts import save_context, use_context
from tests.support.certificates.certs_cli import CertsCli

WRITE_BUNDLE = ("client", "web", "--bundle=web.dkvkey")
BUNDLE = Path("web.dkvkey")


@pytest.fixture
def certs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CertsCli:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    certs = CertsCli(tmp_path / "certs")
    certs.run_ok("cluster", "n1")
    return certs


def bundle_credentials(bundle: Path, passphrase: str | None = None) -> CredentialFiles:
    return CredentialFiles(None, None, None, passphrase=passphrase, bundle=bundle)


def now() -> int:
    return int(time.time())


def activate_context(certs: CertsCli, endpoint: str) -> None:
    files = map(certs.file, ("admin.cert", "admin.key", "trust"))
    save_context(Context("saved", (endpoint,), *files))
    use_context("saved")


def test_bundle_is_private_and_equivalent_to_separate_files(
    certs: CertsCli,
) -> None:
    result = certs.run(*WRITE_BUNDLE, "--endpoint=a:1,b:2", "--endpoint=[::1]:3")
    assert "created: bundle (keep it secret), endpoints a:1,b:2,[::1]:3\n" in result.stdout
    assert stat.S_IMODE(BUNDLE.stat().st_mode) == 0o600 or not HAS_FILE_MODES
    separate_files = [certs.path / name for name in ("web.cert", "web.key", "trust")]
    assert BUNDLE.read_bytes().endswith(b"\n".join(path.read_bytes() for path in separate_files))
    files = bundle_credentials(BUNDLE)
    assert files.load(now()) == CredentialFiles(*separate_files).load(now())
    assert files.bundle.endpoints == ("a:1", "b:2", "[::1]:3")
    assert "SECRET" not in repr(load_bundle(BUNDLE))


def test_context_endpoints_are_included_only_for_same_cluster(
    certs: CertsCli,
) -> None:
    other = CertsCli(certs.path.with_name("other"))
    other.run_ok("cluster", "n1")
    activate_context(other, "other:1")
    assert (
        "no endpoints (dkvctl is not configured for this cluster)"
        in certs.run(*WRITE_BUNDLE).stdout
    )
    assert load_bundle(BUNDLE).endpoints == ()
    activate_context(certs, "ours:1")
    assert "endpoints ours:1 (from dkvctl's current settings)" in certs.run(*WRITE_BUNDLE).stdout
    assert load_bundle(BUNDLE).endpoints == ("ours:1",)


def test_client_reloads_rewritten_bundle(
    certs: CertsCli,
) -> None:
    activate_context(certs, "inside:1")
    certs.run_ok(*WRITE_BUNDLE, "--endpoint=outside:1")
    files = bundle_credentials(BUNDLE)
    before = files.load(now())
    assert "web.dkvkey  unchanged" in certs.run(*WRITE_BUNDLE).stdout
    assert files.reload_if_changed(now()) is None
    certs.run_ok("renew", "--new-key", "web")
    result = certs.run(*WRITE_BUNDLE).stdout
    assert (
        "updated: bundle (keep it secret), endpoints outside:1 (from the existing bundle)" in result
    )
    after = files.reload_if_changed(now())
    assert after.certificate == (certs.path / "web.cert").read_bytes()
    assert after.keys.secret != before.keys.secret


@pytest.mark.posix("needs file modes")
def test_failed_reload_is_retried(
    certs: CertsCli,
) -> None:
    certs.run_ok(*WRITE_BUNDLE)
    files = bundle_credentials(BUNDLE)
    files.load(now())
    certs.run_ok("renew", "web")
    certs.run_ok(*WRITE_BUNDLE)
    BUNDLE.chmod(0o644)
    assert files.reload_if_changed(now()) is None
    BUNDLE.chmod(0o600)
    assert files.reload_if_changed(now()).certificate == (certs.path / "web.cert").read_bytes()


@pytest.mark.posix("needs symbolic links")
def test_reload_follows_kubernetes_secret_symlinks(
    certs: CertsCli,
) -> None:
    """Kubernetes updates a Secret by pointing the symlink `..data` at a new directory."""
    files = bundle_credentials(Path("mounted.dkvkey"))
    Path("mounted.dkvkey").symlink_to("..data/web.dkvkey")
    for version in ("..1", "..2"):
        os.mkdir(version)
        certs.run_ok("client", "web", f"--bundle={version}/web.dkvkey")
        os.chmod(f"{version}/web.dkvkey", 0o440 if os.geteuid() == 0 else 0o400)
        os.symlink(version, "..new")
        os.replace("..new", "..data")
        assert files.reload_if_changed(now()).certificate == (certs.path / "web.cert").read_bytes()
        certs.run_ok("renew", "web")


@pytest.mark.posix("needs file modes")
def test_world_readable_bundle_is_rejected(certs: CertsCli) -> None:
    certs.run_ok(*WRITE_BUNDLE, "--endpoint=a:1")
    BUNDLE.chmod(0o644)
    with pytest.raises(CertificateError, match=r"is accessible to other users \(mode 0644\)"):
        Client(bundle=BUNDLE)
    assert "is accessible to other users" in certs.run(*WRITE_BUNDLE).stderr


def test_unrelated_files_are_not_overwritten(certs: CertsCli) -> None:
    other = CertsCli(certs.path.with_name("other"))
    other.run_ok("cluster", "n1")
    other.run_ok("client", "web", "--bundle=other.dkvkey")
    certs.run_ok("client", "db", "--bundle=db.dkvkey")
    Path("cut.dkvkey").write_bytes(Path("db.dkvkey").read_bytes()[:-100])
    Path("cut.dkvkey").chmod(0o600)
    for name, message in {
        "cut.dkvkey": "choose another file name, or move the existing file",
        "certs/authority.key": "is not a bundle",
        "certs/trust": "is not a bundle",
        "other.dkvkey": "contains a bundle for another cluster",
        "db.dkvkey": "contains a bundle for db",
    }.items():
        before = Path(name).read_bytes()
        assert message in certs.run("client", "web", f"--bundle={name}").stderr
        assert Path(name).read_bytes() == before


def test_bundle_requires_key_and_server_certificate(certs: CertsCli) -> None:
    certs.run_ok("client", "web")
    (certs.path / "web.key").unlink()
    assert "cannot create a bundle: private key" in certs.run(*WRITE_BUNDLE).stderr
    ca_only = CertsCli(certs.path.with_name("bare"))
    ca_only.run_ok("init")
    assert "contains no server certificate" in ca_only.run(*WRITE_BUNDLE).stderr
    assert certs.run("client", "db", "--endpoint=a:1").code == Exit.USAGE
    assert not BUNDLE.exists()


@pytest.mark.ci
def test_encrypted_key_stays_encrypted(certs: CertsCli) -> None:
    assert certs.run(*WRITE_BUNDLE, "--lock", stdin="sesame\nsesame\n").code == Exit.OK
    with pytest.raises(CertificateError, match="no passphrase was provided"):
        bundle_credentials(BUNDLE).load(now())
    assert bundle_credentials(BUNDLE, "sesame").load(now()).keys
    assert "private key not checked (encrypted)" in certs.run("verify", str(BUNDLE)).stdout


@pytest.mark.ci
def test_repeated_reload_with_wrong_passphrase_skips_key_derivation(
    certs: CertsCli,
) -> None:
    """A client reloads after every rejection, on the thread that must also renew its leases."""
    certs.run(*WRITE_BUNDLE, "--lock", stdin="sesame\nsesame\n")
    files = bundle_credentials(BUNDLE, "sesame")
    files.load(now())
    BUNDLE.unlink()
    certs.run("client", "other", f"--bundle={BUNDLE}", "--lock", stdin="barley\nbarley\n")
    derivations = derive_encryption_key.cache_info().misses
    for _ in range(5):
        assert files.reload_if_changed(now()) is None
    assert derive_encryption_key.cache_info().misses == derivations + 1


def test_show_and_verify_accept_bundles(certs: CertsCli) -> None:
    certs.run_ok(*WRITE_BUNDLE, "--role=reader", "--endpoint=a:1")
    output = certs.run("show", str(BUNDLE)).stdout
    assert output.startswith("web.dkvkey: bundle, name web, role reader, serial")
    assert "  endpoints a:1\n" in output
    assert "private key matches" in certs.run("verify", str(BUNDLE)).stdout
    CertsCli(Path("other")).run_ok("init")
    assert "another cluster" in certs.run("verify", str(BUNDLE), "--cacert=other/trust").stderr


def test_expiry_error_includes_renewal_command(
    certs: CertsCli,
) -> None:
    certs.run_ok(*WRITE_BUNDLE, "--role=reader", "--days=1")
    command = "dkvctl certs client web --role reader --bundle web.dkvkey"
    with pytest.raises(CertificateError, match=command) as caught:
        bundle_credentials(BUNDLE).load(now() + 2 * 86_400)
    assert caught.value.code is Code.CERTIFICATE_EXPIRED


def test_ca_that_is_not_yet_valid_points_to_the_clock(certs: CertsCli) -> None:
    certs.run_ok(*WRITE_BUNDLE)
    bundle = load_bundle(BUNDLE)
    authority = bundle.trust.authorities[0]._replace(not_before=now() + 86_400)
    trust = bundle.trust._replace(authorities=(authority,))
    message = "not valid before [^;]*; check the clocks [^;]*$"
    with pytest.raises(CertificateError, match=message):
        bundle._replace(trust=trust).check(now())
    with pytest.raises(CertificateError, match=message):
        load_certificate(certs.path / "web.cert", trust, now(), ("writer",))


def test_renewal_mentions_outdated_bundles(certs: CertsCli) -> None:
    certs.run_ok(*WRITE_BUNDLE, "--role=reader")
    assert "`dkvctl certs client web --dir " in certs.run("renew", "web").stderr
    assert not certs.run("renew", "server").stderr
    assert not certs.run("renew").stderr


def test_corrupt_bundle_is_rejected(certs: CertsCli) -> None:
    certs.run_ok(*WRITE_BUNDLE, "--endpoint=a:1")
    original = BUNDLE.read_bytes()
    files = certs.read_files()
    for text, message in (
        (files["web.key"], "is not a bundle"),
        (original.replace(files["web.key"], files["admin.key"]), "key does not match"),
        (original.replace(files["web.cert"], b""), "has role server"),
        (original + b"endpoints: b:2\n", "2 endpoint lines"),
        (original.replace(b"a:1", b"a:x"), "web.dkvkey: endpoint"),
        (original.ljust(MAX_BUNDLE_BYTES + 1), "too large"),
        *((original[:size], "web.dkvkey") for size in range(0, len(original) - 1, 23)),
    ):
        BUNDLE.write_bytes(text)
        with pytest.raises(Misconfigured, match=message):
            bundle_credentials(BUNDLE).load(now())
    BUNDLE.write_bytes(original.replace(b"\n", b"\r\n"))  # Windows line endings are accepted.
    assert bundle_credentials(BUNDLE).load(now()).certificate == files["web.cert"]


def test_bundle_can_be_passed_as_text(certs: CertsCli, monkeypatch: pytest.MonkeyPatch) -> None:
    certs.run(*WRITE_BUNDLE, "--endpoint=a:1")
    monkeypatch.setenv("DKVCTL_BUNDLE", BUNDLE.read_text().strip())
    options = GlobalOptions().client_options()
    assert options["endpoints"] == ["a:1"]
    assert load_caller_identity(options).certificate.name == "web"
    for text in (options["bundle"], BUNDLE.read_text(), BUNDLE.read_bytes()):
        files = bundle_credentials(text)
        assert files.load(now()) == bundle_credentials(BUNDLE).load(now())
        assert files.reload_if_changed(now()) is None


def test_bundle_is_reloaded_after_chdir(certs: CertsCli) -> None:
    certs.run(*WRITE_BUNDLE)
    files = bundle_credentials(BUNDLE)
    before = files.load(now())
    certs.run("renew", "web")
    certs.run(*WRITE_BUNDLE)
    os.chdir("/")
    assert files.reload_if_changed(now()) not in (None, before)
