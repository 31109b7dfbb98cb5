"""`dkvctl certs client --bundle`: what goes into a bundle, and what a client makes of it."""

import os
import stat
import time
from pathlib import Path

import pytest

from dkv.admin.contexts import save_context, use_context
from dkv.client import CertificateError, Client, Code, Misconfigured
from dkv.client.bundle import MAX_BUNDLE_BYTES, load_bundle
from dkv.client.caller_identity import load_caller_identity
from dkv.client.contexts import Context
from dkv.client.credentials import CredentialFiles
from dkv.client.target import VARIABLES
from dkv_cli.ctl.options import GlobalOptions
from dkv_cli.exit_codes import Exit
from tests.unit.cli.ctl.test_certs import CertificateDirectory

MAKE = ("client", "web", "--bundle=web.dkvkey")
BUNDLE = Path("web.dkvkey")


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CertificateDirectory:
    for name in VARIABLES.values():
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    made = CertificateDirectory(tmp_path / "certs")
    made.make("cluster", "n1")
    return made


def files_of(bundle: Path, passphrase: str | None = None) -> CredentialFiles:
    return CredentialFiles(None, None, None, passphrase=passphrase, bundle=bundle)


def now() -> int:
    return int(time.time())


def use(directory: CertificateDirectory, endpoint: str) -> None:
    files = map(directory.file, ("admin.cert", "admin.key", "trust"))
    save_context(Context("saved", (endpoint,), *files))
    use_context("saved")


def test_a_bundle_is_secret_and_gives_what_the_three_files_give(
    directory: CertificateDirectory,
) -> None:
    said = directory.run(*MAKE, "--endpoint=a:1,b:2", "--endpoint=[::1]:3")
    assert "made, secret: certificate, key, trust, endpoints a:1,b:2,[::1]:3\n" in said.out
    assert stat.S_IMODE(BUNDLE.stat().st_mode) == 0o600
    three = [directory.path / name for name in ("web.cert", "web.key", "trust")]
    assert BUNDLE.read_bytes().endswith(b"\n".join(path.read_bytes() for path in three))
    files = files_of(BUNDLE)
    assert files.load(now()) == CredentialFiles(*three).load(now())
    assert files.endpoints == ("a:1", "b:2", "[::1]:3")
    assert "SECRET" not in repr(load_bundle(BUNDLE))


def test_the_endpoints_of_dkvctl_go_in_only_if_they_are_of_this_cluster(
    directory: CertificateDirectory,
) -> None:
    other = CertificateDirectory(directory.path.with_name("other"))
    other.make("cluster", "n1")
    use(other, "other:1")
    assert "no endpoints (dkvctl does not use this cluster now)" in directory.run(*MAKE).out
    assert load_bundle(BUNDLE).endpoints == ()
    use(directory, "ours:1")
    assert "endpoints ours:1 (those that dkvctl uses now)" in directory.run(*MAKE).out
    assert load_bundle(BUNDLE).endpoints == ("ours:1",)


def test_the_same_command_renews_a_bundle_and_a_client_notices(
    directory: CertificateDirectory,
) -> None:
    use(directory, "inside:1")
    directory.make(*MAKE, "--endpoint=outside:1")
    files = files_of(BUNDLE)
    before = files.load(now())
    assert "web.dkvkey  unchanged" in directory.run(*MAKE).out
    assert files.load_again(now()) is None
    directory.make("renew", "--new-key", "web")
    said = directory.run(*MAKE).out
    assert "rewritten, secret: certificate, key, trust, endpoints outside:1 (as before)" in said
    after = files.load_again(now())
    assert after.certificate == (directory.path / "web.cert").read_bytes()
    assert after.keys.secret != before.keys.secret


def test_a_renewal_that_could_not_be_read_is_read_once_it_can(
    directory: CertificateDirectory,
) -> None:
    directory.make(*MAKE)
    files = files_of(BUNDLE)
    files.load(now())
    directory.make("renew", "web")
    directory.make(*MAKE)
    BUNDLE.chmod(0o644)
    assert files.load_again(now()) is None
    BUNDLE.chmod(0o600)
    assert files.load_again(now()).certificate == (directory.path / "web.cert").read_bytes()


def test_a_renewal_arrives_through_the_links_of_a_kubernetes_secret(
    directory: CertificateDirectory,
) -> None:
    """Kubernetes writes a new folder, and turns the link `..data` to it."""
    files = files_of(Path("mounted.dkvkey"))
    Path("mounted.dkvkey").symlink_to("..data/web.dkvkey")
    for version in ("..1", "..2"):
        os.mkdir(version)
        directory.make("client", "web", f"--bundle={version}/web.dkvkey")
        os.chmod(f"{version}/web.dkvkey", 0o440 if os.geteuid() == 0 else 0o400)
        os.symlink(version, "..new")
        os.replace("..new", "..data")
        assert files.load_again(now()).certificate == (directory.path / "web.cert").read_bytes()
        directory.make("renew", "web")


def test_a_bundle_that_others_may_read_is_refused(directory: CertificateDirectory) -> None:
    directory.make(*MAKE, "--endpoint=a:1")
    BUNDLE.chmod(0o644)
    with pytest.raises(CertificateError, match=r"can be read by others \(mode 0644\)"):
        Client(bundle=BUNDLE)
    assert "can be read by others" in directory.run(*MAKE).err


def test_no_other_file_is_overwritten(directory: CertificateDirectory) -> None:
    other = CertificateDirectory(directory.path.with_name("other"))
    other.make("cluster", "n1")
    other.make("client", "web", "--bundle=other.dkvkey")
    directory.make("client", "db", "--bundle=db.dkvkey")
    for name, why in {
        "certs/authority.key": "is not a bundle",
        "certs/trust": "is not a bundle",
        "other.dkvkey": "is a bundle of another cluster",
        "db.dkvkey": "is the bundle of db",
    }.items():
        before = Path(name).read_bytes()
        assert why in directory.run("client", "web", f"--bundle={name}").err
        assert Path(name).read_bytes() == before


def test_a_bundle_needs_a_key_and_a_server(directory: CertificateDirectory) -> None:
    directory.make("client", "web")
    (directory.path / "web.key").unlink()
    assert "a bundle contains the key" in directory.run(*MAKE).err
    bare = CertificateDirectory(directory.path.with_name("bare"))
    bare.make("init")
    assert "names no server yet" in bare.run(*MAKE).err
    assert directory.run("client", "db", "--endpoint=a:1").code == Exit.USAGE
    assert not BUNDLE.exists()


def test_a_locked_key_stays_locked(directory: CertificateDirectory) -> None:
    assert directory.run(*MAKE, "--lock", typed="sesame\nsesame\n").code == Exit.DONE
    with pytest.raises(CertificateError, match="locked with a passphrase"):
        files_of(BUNDLE).load(now())
    assert files_of(BUNDLE, "sesame").load(now()).keys
    assert "its key is locked" in directory.run("verify", str(BUNDLE)).out


def test_a_renewal_with_another_passphrase_is_cheap_to_try_again(
    directory: CertificateDirectory,
) -> None:
    """A client tries at each refusal, in the thread that renews its leases."""
    directory.run(*MAKE, "--lock", typed="sesame\nsesame\n")
    files = files_of(BUNDLE, "sesame")
    files.load(now())
    BUNDLE.unlink()
    directory.run("client", "other", f"--bundle={BUNDLE}", "--lock", typed="barley\nbarley\n")
    cpu_s = []
    for _ in range(5):
        began_s = time.thread_time()
        assert files.load_again(now()) is None
        cpu_s.append(time.thread_time() - began_s)
    assert 5 * min(cpu_s) < cpu_s[0]


def test_show_and_verify_take_a_bundle(directory: CertificateDirectory) -> None:
    directory.make(*MAKE, "--role=reader", "--endpoint=a:1")
    shown = directory.run("show", str(BUNDLE)).out
    assert shown.startswith("web.dkvkey: bundle, reader web, serial")
    assert "  endpoints a:1\n" in shown
    assert "its key fits" in directory.run("verify", str(BUNDLE)).out
    CertificateDirectory(Path("other")).make("init")
    assert "another cluster" in directory.run("verify", str(BUNDLE), "--cacert=other/trust").err


def test_an_expired_bundle_names_the_command_that_renews_it(
    directory: CertificateDirectory,
) -> None:
    directory.make(*MAKE, "--role=reader", "--days=1")
    command = "dkvctl certs client web --role reader --bundle web.dkvkey"
    with pytest.raises(CertificateError, match=command) as caught:
        files_of(BUNDLE).load(now() + 2 * 86_400)
    assert caught.value.code is Code.CERTIFICATE_EXPIRED


def test_a_damaged_bundle_is_refused_with_a_sentence(directory: CertificateDirectory) -> None:
    directory.make(*MAKE, "--endpoint=a:1")
    whole = BUNDLE.read_bytes()
    found = directory.content()
    for text, why in (
        (found["web.key"], "is not a bundle"),
        (whole.replace(found["web.key"], found["admin.key"]), "not the key of its certificate"),
        (whole.replace(found["web.cert"], b""), "has the role server"),
        (whole + b"endpoints: b:2\n", "2 lines of endpoints"),
        (whole.replace(b"a:1", b"a:x"), "web.dkvkey: endpoint"),
        (whole.ljust(MAX_BUNDLE_BYTES + 1), "too long"),
        *((whole[:size], "web.dkvkey") for size in range(0, len(whole) - 1, 23)),
    ):
        BUNDLE.write_bytes(text)
        with pytest.raises(Misconfigured, match=why):
            files_of(BUNDLE).load(now())
    BUNDLE.write_bytes(whole.replace(b"\n", b"\r\n"))  # as an editor on Windows leaves it
    assert files_of(BUNDLE).load(now()).certificate == found["web.cert"]


def test_a_bundle_can_be_given_as_text(
    directory: CertificateDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory.run(*MAKE, "--endpoint=a:1")
    monkeypatch.setenv("DKVCTL_BUNDLE", BUNDLE.read_text().strip())
    options = GlobalOptions().client_options()
    assert options["endpoints"] == ["a:1"]
    assert load_caller_identity(options).certificate.name == "web"
    for text in (options["bundle"], BUNDLE.read_text(), BUNDLE.read_bytes()):
        files = files_of(text)
        assert files.load(now()) == files_of(BUNDLE).load(now())
        assert files.load_again(now()) is None


def test_a_bundle_is_reloaded_after_a_change_of_directory(directory: CertificateDirectory) -> None:
    directory.run(*MAKE)
    files = files_of(BUNDLE)
    before = files.load(now())
    directory.run("renew", "web")
    directory.run(*MAKE)
    os.chdir("/")
    assert files.load_again(now()) not in (None, before)
