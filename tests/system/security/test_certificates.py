"""Certificates in the life of a cluster: half made, expired, or renewed while programs run.

Each of these was once taken for valid because its file existed, or was checked only once.
"""

import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from dkv.admin.bundles import write_bundle
from dkv.client import Client
from dkv.client.target import TargetOptions
from dkv.errors import DkvError
from dkv.security.identity import CURVE_KEY_KIND
from dkv.security.issuing.authority import DAY_S, load_authority
from dkv.security.issuing.writing import generate_curve_pair, replace_file, write_secret
from dkv.security.secrets import derive_curve_pair, read_secret
from dkv.security.trust_file import load_trust
from tests.support.processes.cluster import Cluster, issue
from tests.support.processes.local import Local
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

LIFE_S = 5  # of a certificate that expires in a test; it must outlast a first put on a busy machine


def certify(certs: Path, name: str, role: str, ends_s: float) -> None:
    """Make another certificate for the existing key, dated ten days before `ends_s`."""
    authority = load_authority(certs / "authority.key", None)
    public = derive_curve_pair(read_secret(certs / f"{name}.key", CURVE_KEY_KIND)).public
    made_ms = int((ends_s - 10 * DAY_S) * 1_000)
    certificate = authority.certify(name, public, role, made_ms, 10)
    replace_file(certs / f"{name}.cert", certificate.text, 0o644)


def run(command: str, directory: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a command as a person types it: in the shell, with the project's programs in the path."""
    path = f"{Path.cwd() / '.venv' / 'bin'}:/usr/bin:/bin"
    return subprocess.run(
        command,
        shell=True,
        cwd=directory,
        env={"PATH": path, "XDG_CONFIG_HOME": str(directory / "config"), **environment},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )


# -- dkv local -----------------------------------------------------------------------------------
def test_local_starts_with_incomplete_or_expired_certificates(tmp_path: Path) -> None:
    certs = tmp_path / ".local" / "certs"
    for words in ("init", "server", "node n1 n2 n3", "client admin --role admin"):
        assert run(f"dkvctl certs {words} --dir .local/certs", tmp_path).returncode == 0
    yesterday_s = time.time() - DAY_S
    for name, role in (("n2", "node"), ("admin", "admin")):
        certify(certs, name, role, yesterday_s)
    (certs / "n1.cert").unlink()
    (certs / "trust").unlink()
    local = Local(tmp_path)
    try:
        local.start()
        assert local.ctl("put", "greeting", "hello").returncode == 0
    finally:
        assert local.stop() == 0


@pytest.mark.long  # it waits for seconds
def test_local_says_why_it_is_not_up_yet(tmp_path: Path) -> None:
    lock = "printf 'a\\na\\n' | dkvctl certs client admin --role admin --lock --dir .local/certs"
    for words in ("dkvctl certs cluster n1 --dir .local/certs", "rm .local/certs/admin.*", lock):
        assert run(words, tmp_path).returncode == 0
    local = Local(tmp_path)
    try:
        with pytest.raises(AssertionError, match="is locked with a passphrase"):
            local.start()
    finally:
        assert local.stop() == 0


def test_the_advice_about_an_expired_certificate_works(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", size=1) as cluster:
        certs = cluster.directory / "certs"
        for name, role in (("admin", "admin"), ("n1", "node"), ("server", "server")):
            certify(certs, name, role, time.time() - DAY_S)
        cluster.start()
        wait_until(lambda: "listening" in cluster.read_log("n1"), "n1 starts nevertheless")
        options = f"--endpoint {cluster.endpoints()[0]} --cert {certs}/admin.cert"
        get = f"dkvctl {options} --key {certs}/admin.key --cacert {certs}/trust put k v"
        refused = run(get, tmp_path)
        assert refused.returncode != 0
        for said in (refused.stderr, cluster.read_log("n1")):
            (advice,) = re.findall(r"type `(dkvctl certs renew [^`]*)`", said)
            assert run(advice, tmp_path).returncode == 0, said
        done = run(get, tmp_path)
        assert done.returncode == 0, done.stderr


# -- members -------------------------------------------------------------------------------------
def test_expired_node_certificates_do_not_stop_a_cluster(tmp_path: Path) -> None:
    """All certificates of nodes expire on one day, and all nodes are restarted after it."""
    with Cluster(tmp_path) as cluster:
        for name in cluster.names:
            certify(tmp_path / "certs", name, "node", time.time() - DAY_S)
        for _life in range(2):
            cluster.start()
            cluster.wait_serving()
            cluster.stop()
        for name in cluster.names:
            assert f"{name}.cert expired on" in cluster.read_log(name)


# -- clients -------------------------------------------------------------------------------------
@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    with Cluster(tmp_path_factory.mktemp("clients") / "cluster", size=1) as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


def refusal(cluster: Cluster, files: dict[str, Path]) -> str:
    """Return why a new client cannot read with these files; empty if it can."""
    try:
        with Client(cluster.endpoints(), timeout=1.0, **files) as kv:
            kv.get("k")
    except DkvError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("renewed", ["for the same key", "with another key"])
def test_a_program_that_outlives_its_certificate_goes_on_after_a_renewal(
    single: Cluster, tmp_path: Path, renewed: str
) -> None:
    certs = tmp_path / "certs"
    shutil.copytree(single.directory / "certs", certs)
    certify(certs, "writer", "writer", time.time() + LIFE_S)
    files = {"cert": certs / "writer.cert", "key": certs / "writer.key", "cacert": certs / "trust"}
    with Client(single.endpoints(), timeout=WAIT_TIMEOUT_S, **files) as kv:
        kv.put("k", "before")
        wait_until(lambda: "expired" in refusal(single, files), "the certificate has expired")
        if renewed == "with another key":
            pair = generate_curve_pair()
            (certs / "writer.key").unlink()
            write_secret(certs / "writer.key", CURVE_KEY_KIND, pair.secret, None)
        certify(certs, "writer", "writer", time.time() + DAY_S)
        kv.put("k", "after")
        item = kv.get("k")
        assert item is not None
        assert item.value == b"after"


def test_a_program_goes_on_when_its_expired_bundle_is_written_anew(
    single: Cluster, tmp_path: Path
) -> None:
    certs = tmp_path / "certs"
    bundle = tmp_path / "app.dkvkey"
    shutil.copytree(single.directory / "certs", certs)
    issue(single.authority, certs, "app", "writer")  # a key that the shared node has not seen
    certify(certs, "app", "writer", time.time() + LIFE_S)
    write_bundle(bundle, certs, "app", TargetOptions(tuple(single.endpoints())))
    with Client(bundle=bundle, timeout=WAIT_TIMEOUT_S) as kv:
        kv.put("k", "before")
        wait_until(lambda: "expired" in refusal(single, {"bundle": bundle}), "it has expired")
        with pytest.raises(DkvError, match="expired"):
            kv.get("k")
        assert "rewritten" in run(f"dkvctl certs client app --bundle {bundle}", tmp_path).stdout
        kv.put("k", "after")


def test_commands_with_connections_of_their_own_take_a_bundle(
    single: Cluster, tmp_path: Path
) -> None:
    make = (
        f"dkvctl certs client admin --role admin --dir {single.directory / 'certs'} --bundle - "
        f"--endpoint {single.endpoints()[0]}"
    )
    for command in ("bench put --seconds 0.2 --warmup 0", "check hash", "lock a -- true"):
        done = run(f"{make} | dkvctl --bundle - {command}", tmp_path)
        assert done.returncode == 0, done.stderr


def test_a_program_learns_a_new_server_key_from_its_trust_file(
    single: Cluster, tmp_path: Path
) -> None:
    """The trust file is updated only after the nodes have started to use the new key."""
    certs = single.directory / "certs"
    old = tmp_path / "trust"
    shutil.copy(certs / "trust", old)
    files = {"cert": certs / "writer.cert", "key": certs / "writer.key", "cacert": old}
    with Client(single.endpoints(), timeout=WAIT_TIMEOUT_S, **files) as kv:
        kv.put("k", "before")
        renewed = run(f"dkvctl certs renew --new-key server --dir {certs}", tmp_path)
        assert renewed.returncode == 0, renewed.stderr
        single.stop()
        single.start()
        wait_until(lambda: refusal(single, files), "the old trust file does not name the new key")
        assert len(load_trust(certs / "trust").server_certificates) == 2
        replace_file(old, (certs / "trust").read_bytes(), 0o644)
        kv.put("k", "after")
