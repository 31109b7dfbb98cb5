"""Starting and stopping a node: each startup error has a clear message and its own exit code."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from dkv.errors import ExitCode
from tests.support.processes.cluster import Cluster, issue


def start_expecting_exit(cluster: Cluster, name: str = "n1", **overrides: str) -> tuple[int, str]:
    """Start a node that is expected to fail, and return its exit code and last log line."""
    cluster.start(name, **overrides)
    code = cluster.wait(name)
    lines = cluster.read_log(name).strip().splitlines()
    assert "Traceback" not in cluster.read_log(name)
    return code, lines[-1]


@pytest.fixture
def initialized_node(single_node: Cluster) -> Cluster:
    """A node that has stored a key and was then shut down cleanly."""
    single_node.start()
    with single_node.client() as kv:
        kv.put("k", "v")
    assert single_node.stop() == {"n1": 0}
    return single_node


@pytest.mark.smoke
def test_data_survives_restart(initialized_node: Cluster) -> None:
    initialized_node.start()
    with initialized_node.client() as kv:
        item = kv.get("k")
        assert item is not None
        assert item.value == b"v"


def test_second_sigterm_stops_node(initialized_node: Cluster) -> None:
    initialized_node.start()
    initialized_node.wait_serving()
    with initialized_node.client() as kv:
        kv.put("k", "w")
        initialized_node.signal("n1", signal.SIGTERM)
        initialized_node.signal("n1", signal.SIGTERM)
    assert initialized_node.wait("n1") in (0, -signal.SIGTERM)


def test_port_in_use_fails_startup(single_node: Cluster) -> None:
    with socket.create_server(("127.0.0.1", single_node.client_ports["n1"])):
        code, line = start_expecting_exit(single_node)
    assert code == ExitCode.PORT_TAKEN
    assert str(single_node.client_ports["n1"]) in line


def test_a_data_directory_in_use_is_refused(initialized_node: Cluster) -> None:
    initialized_node.start()
    initialized_node.wait_serving()
    result = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main", *initialized_node.flags("n1")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == ExitCode.LOCKED
    assert "in use by another process" in result.stderr


def test_a_data_directory_of_another_node_is_refused(initialized_node: Cluster) -> None:
    issue(initialized_node.authority, initialized_node.directory / "certs", "n9", "node")
    code, line = _run_as_n9(initialized_node, initialized_node.directory / "certs")
    assert code == ExitCode.WRONG_DIRECTORY
    assert "node n1, not n9" in line


def _run_as_n9(initialized_node: Cluster, certs: Path) -> tuple[int, str]:
    flags = [
        flag
        for flag in initialized_node.flags("n1")
        if not flag.startswith(("--name", "--initial-cluster"))
    ]
    address = f"127.0.0.1:{initialized_node.peer_ports['n1']}"
    flags += ["--name=n9", f"--initial-cluster=n9={address}", "--advertise-nodes="]
    flags += [f"--peer-cert-file={certs}/n9.cert", f"--peer-key-file={certs}/n9.key"]
    return run_node(flags)


def run_node(flags: list[str], **env: str) -> tuple[int, str]:
    """Run `dkv` until it exits, and return its exit code and last log line."""
    result = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main", *flags],
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
        env=os.environ | env,
    )
    assert "Traceback" not in result.stderr
    return result.returncode, result.stderr.strip().splitlines()[-1] if result.stderr else ""


def test_a_data_directory_of_another_cluster_is_refused(initialized_node: Cluster) -> None:
    code, line = start_expecting_exit(initialized_node, initial_cluster_token="another")
    assert code == ExitCode.WRONG_DIRECTORY
    assert "token" in line


def test_initial_cluster_does_not_change_existing_membership(initialized_node: Cluster) -> None:
    """After bootstrap, the Raft log defines the members. The option only supplies addresses."""
    issue(initialized_node.authority, initialized_node.directory / "certs", "n2", "node")
    two_members = f"n1=127.0.0.1:{initialized_node.peer_ports['n1']},n2=127.0.0.1:9"
    initialized_node.start(initial_cluster=two_members)
    with initialized_node.client() as kv:
        assert [m["name"] for m in kv.execute("member_list")["members"]] == ["n1"]
        assert [m["name"] for m in kv.members()["members"]] == ["n1"]
        kv.put("k", "w")


@pytest.mark.parametrize(
    "flag", ["peer_cert_file", "peer_key_file", "cert_file", "trusted_ca_file"]
)
def test_missing_certificate_file_is_reported(single_node: Cluster, flag: str) -> None:
    code, line = start_expecting_exit(single_node, **{flag: str(single_node.directory / "nothing")})
    assert code == ExitCode.CERTIFICATE
    assert "does not exist" in line


def test_without_certificates_the_error_mentions_insecure(single_node: Cluster) -> None:
    flags = [flag for flag in single_node.flags("n1") if "-file=" not in flag]
    code, line = run_node(flags)
    assert code == ExitCode.CERTIFICATE
    assert "--insecure" in line


def test_another_nodes_certificate_is_refused(single_node: Cluster) -> None:
    issue(single_node.authority, single_node.directory / "certs", "n7", "node")
    certs = single_node.directory / "certs"
    files = {"peer_cert_file": str(certs / "n7.cert"), "peer_key_file": str(certs / "n7.key")}
    code, line = start_expecting_exit(single_node, **files)
    assert code == ExitCode.CERTIFICATE
    assert "n7" in line


@pytest.mark.parametrize("text", ["n1=nowhere:", "n1=a:1,n2=a:1"])
def test_a_malformed_initial_cluster_is_refused(single_node: Cluster, text: str) -> None:
    code, line = start_expecting_exit(single_node, initial_cluster=text)
    assert code == ExitCode.MISCONFIGURED
    assert "--initial-cluster" in line


def test_uncreatable_data_directory_fails_startup(single_node: Cluster) -> None:
    (single_node.directory / "file").write_text("")
    code, line = start_expecting_exit(
        single_node, data_dir=str(single_node.directory / "file" / "data")
    )
    assert code == ExitCode.DISK_UNWRITABLE
    assert "cannot write" in line


def test_limits_that_contradict_each_other_are_refused(single_node: Cluster) -> None:
    code, line = start_expecting_exit(single_node, request_bytes_max="1000")
    assert code == ExitCode.MISCONFIGURED
    assert "request-bytes-max" in line


def test_options_can_come_from_the_environment_and_dotenv(
    single_node: Cluster, tmp_path: Path
) -> None:
    (tmp_path / ".env").write_text("DKV_INITIAL_CLUSTER=broken\nDKV_NAME=from-dotenv\n")
    result = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main", "--insecure"],
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": os.getcwd(), "DKV_INITIAL_CLUSTER": "n1=also broken"},
    )
    assert result.returncode == ExitCode.MISCONFIGURED
    # The environment takes precedence over .env.
    assert "also broken" in result.stderr


def test_dkv_without_options_shows_three_ways_to_start(tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main"],
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
        env={k: v for k, v in os.environ.items() if not k.startswith("DKV_")}
        | {"PYTHONPATH": os.getcwd()},
    )
    assert result.returncode == 0
    assert all(hint in result.stdout for hint in ("A single node", "dkv local", "make compose-up"))
