"""Certificates that are missing, have expired, or are renewed while nodes and clients run.

`dkv local` runs a development cluster on one machine. The file "trust" holds the CA's public key
and the accepted server certificates. `reissue_certificate` takes the new expiry time last.
"""

import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv.admin.bundles import write_bundle
from dkv.client import Client
from dkv.client.target import TargetOptions
from dkv.errors import DkvError
from dkv.security.identity import CURVE_KEY_KIND
from dkv.security.issuing.authority import DAY_S
from dkv.security.issuing.writing import generate_curve_pair, replace_file, write_secret
from dkv.security.trust_file import load_trust
from tests.support.processes.certificates import reissue_certificate
from tests.support.processes.cluster import Cluster, issue
from tests.support.processes.local import Local
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

# The lifetime of a certificate that expires during a test. It must cover one put on a busy machine.
SHORT_LIFETIME_S = 5


def run_shell(
    command: str, directory: Path, **environment: str
) -> subprocess.CompletedProcess[str]:
    """Run a shell command with `dkv` and `dkvctl` on the PATH."""
    path = f"{Path(sys.executable).parent}:/usr/bin:/bin"
    return subprocess.run(
        command,
        shell=True,
        cwd=directory,
        env={"PATH": path, "XDG_CONFIG_HOME": str(directory / "config"), **environment},
        capture_output=True,
        text=True,
        timeout=3 * WAIT_TIMEOUT_S,
        check=False,
    )


# -- dkv local -----------------------------------------------------------------------------------
def test_local_starts_with_incomplete_or_expired_certificates(tmp_path: Path) -> None:
    certs = tmp_path / ".local" / "certs"
    for command in ("init", "server", "node n1 n2 n3", "client admin --role admin"):
        assert run_shell(f"dkvctl certs {command} --dir .local/certs", tmp_path).returncode == 0
    yesterday_s = time.time() - DAY_S
    for name, role in (("n2", "node"), ("admin", "admin")):
        reissue_certificate(certs, name, role, yesterday_s)
    (certs / "n1.cert").unlink()
    (certs / "trust").unlink()
    local = Local(tmp_path)
    try:
        local.start()
        assert local.ctl("put", "greeting", "hello").returncode == 0
    finally:
        assert local.stop() == 0


@pytest.mark.long  # It waits for the startup to time out.
def test_local_reports_passphrase_protected_admin_key(tmp_path: Path) -> None:
    issue_encrypted_key = (
        "printf 'a\\na\\n' | dkvctl certs client admin --role admin --lock --dir .local/certs"
    )
    for command in (
        "dkvctl certs cluster n1 --dir .local/certs",
        "rm .local/certs/admin.*",
        issue_encrypted_key,
    ):
        assert run_shell(command, tmp_path).returncode == 0
    local = Local(tmp_path)
    try:
        with pytest.raises(AssertionError, match="no passphrase was provided"):
            local.start()
    finally:
        assert local.stop() == 0


def test_command_suggested_for_expired_certificate_fixes_it(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", size=1) as cluster:
        certs = cluster.directory / "certs"
        for name, role in (("admin", "admin"), ("n1", "node"), ("server", "server")):
            reissue_certificate(certs, name, role, time.time() - DAY_S)
        cluster.start()
        cluster.wait_for_log("n1", "listening")
        options = f"--endpoint {cluster.endpoints()[0]} --cert {certs}/admin.cert"
        put_command = f"dkvctl {options} --key {certs}/admin.key --cacert {certs}/trust put k v"
        failure = run_shell(put_command, tmp_path)
        assert failure.returncode != 0
        for output in (failure.stderr, cluster.read_log("n1")):
            (advice,) = re.findall(r"run `(dkvctl certs renew [^`]*)`", output)
            assert run_shell(advice, tmp_path).returncode == 0, output
        result = run_shell(put_command, tmp_path)
        assert result.returncode == 0, result.stderr


# -- members -------------------------------------------------------------------------------------
def test_expired_node_certificates_do_not_stop_a_cluster(tmp_path: Path) -> None:
    """All certificates of nodes expire on one day, and all nodes are restarted after it."""
    with Cluster(tmp_path) as cluster:
        for name in cluster.names:
            reissue_certificate(tmp_path / "certs", name, "node", time.time() - DAY_S)
        for _ in range(2):
            cluster.start()
            cluster.wait_serving()
            cluster.stop()
        for name in cluster.names:
            assert f"{name}.cert expired on" in cluster.read_log(name)


# -- clients -------------------------------------------------------------------------------------
@pytest.fixture(scope="module")
def single_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("clients") / "cluster", size=1) as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


def read_error(cluster: Cluster, files: dict[str, Path]) -> str:
    """Return the error that a new client gets with these files, or "" if it can read."""
    try:
        with Client(cluster.endpoints(), timeout=1.0, **files) as kv:
            kv.get("k")
    except DkvError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("renewal", ["for the same key", "with another key"])
def test_running_client_picks_up_renewed_certificate(
    single_node: Cluster, tmp_path: Path, renewal: str
) -> None:
    certs = tmp_path / "certs"
    shutil.copytree(single_node.directory / "certs", certs)
    reissue_certificate(certs, "writer", "writer", time.time() + SHORT_LIFETIME_S)
    files = {"cert": certs / "writer.cert", "key": certs / "writer.key", "cacert": certs / "trust"}
    with Client(single_node.endpoints(), timeout=WAIT_TIMEOUT_S, **files) as kv:
        kv.put("k", "before")
        wait_until(
            lambda: "expired" in read_error(single_node, files), "the certificate has expired"
        )
        if renewal == "with another key":
            pair = generate_curve_pair()
            (certs / "writer.key").unlink()
            write_secret(certs / "writer.key", CURVE_KEY_KIND, pair.secret, None)
        reissue_certificate(certs, "writer", "writer", time.time() + DAY_S)
        kv.put("k", "after")
        item = kv.get("k")
        assert item is not None
        assert item.value == b"after"


def test_running_client_picks_up_renewed_bundle(single_node: Cluster, tmp_path: Path) -> None:
    """A bundle is a single file with a client's credentials and endpoints."""
    certs = tmp_path / "certs"
    bundle = tmp_path / "app.dkvkey"
    shutil.copytree(single_node.directory / "certs", certs)
    # Use a new key, because the shared node remembers the certificates of earlier tests.
    issue(single_node.authority, certs, "app", "writer")
    reissue_certificate(certs, "app", "writer", time.time() + SHORT_LIFETIME_S)
    write_bundle(bundle, certs, "app", TargetOptions(tuple(single_node.endpoints())))
    with Client(bundle=bundle, timeout=WAIT_TIMEOUT_S) as kv:
        kv.put("k", "before")
        wait_until(
            lambda: "expired" in read_error(single_node, {"bundle": bundle}),
            "the bundle has expired",
        )
        with pytest.raises(DkvError, match="expired"):
            kv.get("k")
        assert "updated" in run_shell(f"dkvctl certs client app --bundle {bundle}", tmp_path).stdout
        kv.put("k", "after")


def test_commands_that_open_extra_connections_accept_piped_bundle(
    single_node: Cluster, tmp_path: Path
) -> None:
    bundle_command = (
        f"dkvctl certs client admin --role admin --dir {single_node.directory / 'certs'} "
        f"--bundle - --endpoint {single_node.endpoints()[0]}"
    )

    def run_with_bundle(command: str) -> subprocess.CompletedProcess[str]:
        return run_shell(f"{bundle_command} | dkvctl --bundle - {command}", tmp_path)

    bench = run_with_bundle("bench put --seconds 0.2 --warmup 0")
    if "no operation succeeded during the benchmark" in bench.stderr:
        # On a busy machine, a single put can outlast the short measurement.
        bench = run_with_bundle("bench put --seconds 8 --warmup 0")
    for result in (bench, run_with_bundle("check hash"), run_with_bundle("lock a -- true")):
        assert result.returncode == 0, result.stderr


def test_running_client_picks_up_new_server_key_from_trust_file(
    single_node: Cluster, tmp_path: Path
) -> None:
    """The trust file is updated only after the nodes have started to use the new key."""
    certs = single_node.directory / "certs"
    client_trust_file = tmp_path / "trust"
    shutil.copy(certs / "trust", client_trust_file)
    files = {
        "cert": certs / "writer.cert",
        "key": certs / "writer.key",
        "cacert": client_trust_file,
    }
    with Client(single_node.endpoints(), timeout=WAIT_TIMEOUT_S, **files) as kv:
        kv.put("k", "before")
        renewal = run_shell(f"dkvctl certs renew --new-key server --dir {certs}", tmp_path)
        assert renewal.returncode == 0, renewal.stderr
        single_node.stop()
        single_node.start()
        wait_until(lambda: read_error(single_node, files), "the old trust file stops working")
        assert len(load_trust(certs / "trust").server_certificates) == 2
        replace_file(client_trust_file, (certs / "trust").read_bytes(), 0o644)
        kv.put("k", "after")
