"""Certificates that are missing, have expired, or are renewed while nodes and clients run.

`reissue_certificate` takes the new expiry time last.
"""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from dkv._security.identity import CURVE_KEY_KIND
from dkv.client import Client, Code, Denied
from dkv.client._config.target import TargetOptions
from dkv_services.admin.bundles import write_bundle
from dkv_services.certs.authority import DAY_S
from dkv_services.certs.writing import generate_curve_pair, write_secret
from tests.support.processes.certificates import reissue_certificate
from tests.support.processes.cluster import Cluster
from tests.support.processes.local import Local
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

# Runs a node whose wall clock is ahead by one day for each byte in the file that is named first.
NODE_WITH_MOVABLE_CLOCK = f"""
import os, sys, time
clock_file = sys.argv.pop(1)
real_time_ns = time.time_ns
time.time_ns = lambda: real_time_ns() + os.path.getsize(clock_file) * {DAY_S} * 10**9
time.time = lambda: time.time_ns() / 10**9
from dkv_cli.node.main import main
main()
"""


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
    certs = tmp_path / ".dkv" / "certs"
    for command in ("init", "server", "node n1 n2 n3", "client admin --role admin"):
        assert run_shell(f"dkvctl certs {command} --dir .dkv/certs", tmp_path).returncode == 0
    yesterday_s = time.time() - DAY_S
    for name, role in (("n2", "node"), ("admin", "admin")):
        reissue_certificate(certs, name, role, yesterday_s)
    (certs / "n1.cert").unlink()
    local = Local(tmp_path)
    try:
        local.start()
        assert local.ctl("put", "greeting", "hello").returncode == 0
    finally:
        assert local.stop() == 0


@pytest.mark.nightly
def test_local_reports_passphrase_protected_admin_key(tmp_path: Path) -> None:
    issue_encrypted_key = (
        "printf 'a\\na\\n' | dkvctl certs client admin --role admin --lock --dir .dkv/certs"
    )
    for command in (
        "dkvctl certs cluster n1 --dir .dkv/certs",
        "rm .dkv/certs/admin.*",
        issue_encrypted_key,
    ):
        assert run_shell(command, tmp_path).returncode == 0
    local = Local(tmp_path)
    log = tmp_path / "output"
    with log.open("wb") as output:
        local.process = local.launch(output)
    try:
        wait_until(
            lambda: re.search(r"admin\.key.*passphrase", log.read_text()),
            "the report",
            timeout_s=60,
        )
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
        cluster.wait_for_log("n1", "reloaded certificates")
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
@pytest.fixture
def skip_days(single_node: Cluster, tmp_path: Path) -> Callable[[int], None]:
    """Start `single_node`, and provide a function that sets its wall clock ahead."""
    clock_file = tmp_path / "clock"
    clock_file.touch()
    single_node.nodes["n1"].command = [
        sys.executable,
        "-c",
        NODE_WITH_MOVABLE_CLOCK,
        str(clock_file),
    ]
    single_node.serve()
    return partial(os.truncate, clock_file)


def assert_expired(kv: Client) -> None:
    with pytest.raises(Denied) as caught:
        kv.get("k")
    assert caught.value.code is Code.CERTIFICATE_EXPIRED


@pytest.mark.parametrize("renewal", ["for the same key", "with another key"])
def test_running_client_picks_up_renewed_certificate(
    single_node: Cluster, skip_days: Callable[[int], None], renewal: str
) -> None:
    certs = single_node.certs
    reissue_certificate(certs, "writer", "writer", time.time() + DAY_S)
    with single_node.client(principal="writer") as kv:
        kv.put("k", "before")
        skip_days(2)
        with single_node.client(principal="writer") as other:
            assert_expired(other)
        if renewal == "with another key":
            pair = generate_curve_pair()
            (certs / "writer.key").unlink()
            write_secret(certs / "writer.key", CURVE_KEY_KIND, pair.secret, None)
        reissue_certificate(certs, "writer", "writer", time.time() + 5 * DAY_S)
        kv.put("k", "after")
        item = kv.get("k")
        assert item is not None
        assert item.value == b"after"


def test_running_client_picks_up_renewed_bundle(
    single_node: Cluster, skip_days: Callable[[int], None], tmp_path: Path
) -> None:
    """A bundle is a single file with a client's credentials and endpoints."""
    certs = single_node.certs
    bundle = tmp_path / "writer.dkvkey"
    reissue_certificate(certs, "writer", "writer", time.time() + DAY_S)
    write_bundle(bundle, certs, "writer", TargetOptions(tuple(single_node.endpoints())))
    with Client(bundle=bundle, timeout=WAIT_TIMEOUT_S) as kv:
        kv.put("k", "before")
        skip_days(2)
        assert_expired(kv)
        renewal = run_shell(f"dkvctl certs client writer --dir {certs} --bundle {bundle}", tmp_path)
        assert renewal.returncode == 0, renewal.stderr
        kv.put("k", "after")


def test_commands_that_open_extra_connections_accept_piped_bundle(
    node: Cluster, tmp_path: Path
) -> None:
    bundle_command = (
        f"dkvctl certs client admin --role admin --dir {node.directory / 'certs'} "
        f"--bundle - --endpoint {node.endpoints()[0]}"
    )

    def run_with_bundle(command: str) -> subprocess.CompletedProcess[str]:
        return run_shell(f"{bundle_command} | dkvctl --bundle - {command}", tmp_path)

    # The exit code depends on whether a put finishes within the measured interval.
    bench = run_with_bundle("bench put --seconds 0.2 --warmup 0 -o json")
    assert json.loads(bench.stdout)["all"]["puts"] > 0, bench.stderr
    for command in ("check hash", "lock a --ttl 10m -- true"):
        result = run_with_bundle(command)
        assert result.returncode == 0, result.stderr
