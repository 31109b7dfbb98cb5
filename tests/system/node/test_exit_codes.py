"""The ends of a node: each mistake has one clear line and its own exit code."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from dkv.errors import ExitCode
from tests.support.processes.cluster import Cluster, issue


def ends(cluster: Cluster, name: str = "n1", **changes: str) -> tuple[int, str]:
    """Start a node that must end. Returns its exit code and its last log line."""
    cluster.start(name, **changes)
    code = cluster.wait(name)
    lines = cluster.read_log(name).strip().splitlines()
    assert "Traceback" not in cluster.read_log(name)
    return code, lines[-1]


@pytest.fixture
def used(single: Cluster) -> Cluster:
    """A node that has stored something and was stopped normally."""
    single.start()
    with single.client() as kv:
        kv.put("k", "v")
    assert single.stop() == {"n1": 0}
    return single


@pytest.mark.smoke
def test_a_restart_finds_its_data(used: Cluster) -> None:
    used.start()
    with used.client() as kv:
        item = kv.get("k")
        assert item is not None
        assert item.value == b"v"


def test_a_second_signal_stops_at_once(used: Cluster) -> None:
    used.start()
    used.wait_serving()
    with used.client() as kv:
        kv.put("k", "w")
        used.signal("n1", signal.SIGTERM)
        used.signal("n1", signal.SIGTERM)
    assert used.wait("n1") in (0, -signal.SIGTERM)


def test_a_port_in_use_ends_the_start(single: Cluster) -> None:
    with socket.create_server(("127.0.0.1", single.client_ports["n1"])):
        code, line = ends(single)
    assert code == ExitCode.PORT_TAKEN
    assert str(single.client_ports["n1"]) in line


def test_a_data_directory_in_use_is_refused(used: Cluster) -> None:
    used.start()
    used.wait_serving()
    other = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main", *used.flags("n1")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert other.returncode == ExitCode.LOCKED
    assert "in use by another process" in other.stderr


def test_a_data_directory_of_another_node_is_refused(used: Cluster) -> None:
    issue(used.authority, used.directory / "certs", "n9", "node")
    code, line = _as_n9(used, used.directory / "certs")
    assert code == ExitCode.WRONG_DIRECTORY
    assert "of n1, not of n9" in line


def _as_n9(used: Cluster, certs: Path) -> tuple[int, str]:
    flags = [f for f in used.flags("n1") if not f.startswith(("--name", "--initial-cluster"))]
    address = f"127.0.0.1:{used.peer_ports['n1']}"
    flags += ["--name=n9", f"--initial-cluster=n9={address}", "--advertise-nodes="]
    flags += [f"--peer-cert-file={certs}/n9.cert", f"--peer-key-file={certs}/n9.key"]
    return run(flags)


def run(flags: list[str], **env: str) -> tuple[int, str]:
    done = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main", *flags],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
        env=os.environ | env,
    )
    assert "Traceback" not in done.stderr
    return done.returncode, done.stderr.strip().splitlines()[-1] if done.stderr else ""


def test_a_data_directory_of_another_cluster_is_refused(used: Cluster) -> None:
    code, line = ends(used, initial_cluster_token="another")
    assert code == ExitCode.WRONG_DIRECTORY
    assert "token" in line


def test_another_member_list_changes_no_members(used: Cluster) -> None:
    """Once a cluster has formed, its log names the members.

    The command line gives only addresses.
    """
    issue(used.authority, used.directory / "certs", "n2", "node")
    both = f"n1=127.0.0.1:{used.peer_ports['n1']},n2=127.0.0.1:9"
    used.start(initial_cluster=both)
    with used.client() as kv:
        assert [m["name"] for m in kv.execute("member_list")["members"]] == ["n1"]
        assert [m["name"] for m in kv.members()["members"]] == ["n1"]
        kv.put("k", "w")


@pytest.mark.parametrize(
    "flag", ["peer_cert_file", "peer_key_file", "cert_file", "trusted_ca_file"]
)
def test_a_missing_certificate_is_named(single: Cluster, flag: str) -> None:
    code, line = ends(single, **{flag: str(single.directory / "nothing")})
    assert code == ExitCode.CERTIFICATE
    assert "does not exist" in line


def test_without_certificates_the_error_mentions_insecure(single: Cluster) -> None:
    flags = [f for f in single.flags("n1") if "-file=" not in f]
    code, line = run(flags)
    assert code == ExitCode.CERTIFICATE
    assert "--insecure" in line


def test_another_nodes_certificate_is_refused(single: Cluster) -> None:
    issue(single.authority, single.directory / "certs", "n7", "node")
    certs = single.directory / "certs"
    files = {"peer_cert_file": str(certs / "n7.cert"), "peer_key_file": str(certs / "n7.key")}
    code, line = ends(single, **files)
    assert code == ExitCode.CERTIFICATE
    assert "n7" in line


@pytest.mark.parametrize("text", ["n1=nowhere:", "n1=a:1,n2=a:1"])
def test_a_malformed_initial_cluster_is_refused(single: Cluster, text: str) -> None:
    code, line = ends(single, initial_cluster=text)
    assert code == ExitCode.MISCONFIGURED
    assert "--initial-cluster" in line


def test_a_data_directory_that_cannot_be_made_is_an_error(single: Cluster) -> None:
    (single.directory / "file").write_text("")
    code, line = ends(single, data_dir=str(single.directory / "file" / "data"))
    assert code == ExitCode.DISK_UNWRITABLE
    assert "cannot be written" in line


def test_limits_that_contradict_each_other_are_refused(single: Cluster) -> None:
    code, line = ends(single, request_bytes_max="1000")
    assert code == ExitCode.MISCONFIGURED
    assert "request-bytes-max" in line


def test_options_can_come_from_the_environment_and_dotenv(single: Cluster, tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("DKV_INITIAL_CLUSTER=broken\nDKV_NAME=from-dotenv\n")
    done = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main", "--insecure"],
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": os.getcwd(), "DKV_INITIAL_CLUSTER": "n1=also broken"},
    )
    assert done.returncode == ExitCode.MISCONFIGURED
    assert "also broken" in done.stderr  # the environment wins over .env


def test_dkv_without_options_shows_three_ways_to_start(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main"],
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
        env={k: v for k, v in os.environ.items() if not k.startswith("DKV_")}
        | {"PYTHONPATH": os.getcwd()},
    )
    assert done.returncode == 0
    assert all(way in done.stdout for way in ("one node", "dkv local", "docker compose up"))
