"""Why `dkv local` refuses to start its nodes or their etcd ports."""

import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from dkv._errors import DkvError, ExitCode, FatalError, Misconfigured
from dkv._host.file_lock import lock_file
from dkv._limits import SECOND
from dkv._security.errors import CertificateError
from dkv_services.local.cluster import LocalCluster, check_no_cluster
from dkv_services.local.console import Console
from dkv_services.local.etcd_ports import LocalEtcd


def startup_error(directory: Path, client_port: int) -> FatalError:
    with pytest.raises(FatalError) as caught:
        LocalCluster(
            directory,
            peer_port=2380,
            client_port=client_port,
            etcd_port=0,
            context_name="local",
            node_command=(),
            console=Console(),
        )
    return caught.value


@pytest.mark.parametrize(
    ("name", "exists", "is_ignored"),
    [("new", False, True), (".dkv", True, True), (".local", True, False)],
)
def test_git_ignores_only_a_directory_of_dkv(
    tmp_path: Path, name: str, exists: bool, is_ignored: bool
) -> None:
    if exists:
        (tmp_path / name).mkdir()
    startup_error(tmp_path / name, client_port=2382)
    assert (tmp_path / name / ".gitignore").exists() == is_ignored


def test_own_gitignore_is_kept(tmp_path: Path) -> None:
    (tmp_path / ".dkv").mkdir()
    (tmp_path / ".dkv/.gitignore").write_text("*.key\n")
    startup_error(tmp_path / ".dkv", client_port=2382)
    assert (tmp_path / ".dkv/.gitignore").read_text() == "*.key\n"


@pytest.mark.parametrize("name", ["server.key", "backup-agent.key"])
def test_foreign_key_is_refused_before_any_certificate_is_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr("dkv_services.local.cluster._check_ports", Mock())
    key = tmp_path / "certs" / name
    key.parent.mkdir()
    key.write_text("-----BEGIN PRIVATE KEY-----\n")
    with pytest.raises(CertificateError, match=f"{name} is not a dkv file"):
        LocalCluster(
            tmp_path,
            peer_port=2380,
            client_port=3000,
            etcd_port=0,
            context_name="local",
            node_command=(),
            console=Console(),
            agent_command=["agent"],
        )
    assert list(key.parent.iterdir()) == [key]


def test_overlapping_ports_are_rejected(tmp_path: Path) -> None:
    error = startup_error(tmp_path, client_port=2382)
    assert error.exit_code == ExitCode.PORT_IN_USE
    assert "--peer-port 2380 and --client-port 2382 must be at least 3 apart" in str(error)


def test_directory_of_a_running_cluster_is_rejected(tmp_path: Path) -> None:
    with (tmp_path / "lock").open("w") as file:
        lock_file(file.fileno())
        error = startup_error(tmp_path, client_port=3000)
    assert error.exit_code == ExitCode.LOCKED
    assert f"`dkv local` is already running in {tmp_path}" in str(error)


def test_restore_into_an_existing_cluster_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "state.db").touch()
    with pytest.raises(Misconfigured, match="it already contains a cluster; choose another --dir"):
        check_no_cluster(tmp_path)


def test_taken_etcd_port_disables_the_etcd_api(tmp_path: Path) -> None:
    warnings: list[str] = []
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        etcd = LocalEtcd(tmp_path, ["n1"], port, set(), Console(warn=warnings.append))
    assert not etcd.options("n1")
    [warning] = warnings
    assert (
        f"starting the cluster without the etcd API: cannot listen on 127.0.0.1:{port}" in warning
    )
    assert warning.endswith("; choose another address with --etcd-port")


def test_slow_start_is_reported_without_counting_the_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(return_value=0)
    monkeypatch.setattr("dkv_services.local.cluster.monotonic_us", clock)
    monkeypatch.setattr("dkv_services.local.cluster._check_ports", Mock())
    warnings: list[str] = []
    cluster = LocalCluster(
        tmp_path,
        peer_port=2380,
        client_port=3000,
        etcd_port=0,
        context_name="local",
        node_command=(),
        console=Console(warn=warnings.append),
    )
    for now_s in (60, 66):  # The restore took a minute.
        assert not warnings
        clock.return_value = now_s * SECOND
        cluster._report_not_ready(DkvError("request timed out after 0.5s: n1: no leader"))
    assert warnings == ["Waiting for the cluster to become ready: n1: no leader"]
