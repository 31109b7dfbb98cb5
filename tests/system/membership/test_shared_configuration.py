"""Nodes with identical options decide on their own whether to bootstrap, join or wait.

The nodes are named 1 to 5, and `--initial-cluster` lists 1, 2 and 3.

A removed ("evicted") node archives its old files in `former/1`, `former/2` and so on, inside its
data directory.
"""

import fcntl
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from dkv._protocol import ops
from dkv._release import CURRENT_RELEASE
from dkv.client._sync_client import NodeClient
from dkv_actors.runtime.storage import archive
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.processes.metrics import probe
from tests.support.processes.restore import restore_cluster
from tests.support.processes.uniform_cluster import (
    INITIAL_MEMBERS,
    list_archives,
    run_admin_op,
    uniform_cluster,
    wait_unready,
    wait_voting,
    wipe,
)
from tests.support.waiting import wait_until


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster whose initial members are running and store the key "k"."""
    with uniform_cluster(tmp_path) as cluster:
        cluster.serve(*INITIAL_MEMBERS)
        with cluster.client(*INITIAL_MEMBERS) as kv:
            kv.put("k", "v")
        yield cluster


def test_extra_node_is_live_but_unready_until_added(
    cluster: Cluster,
) -> None:
    cluster.start("4", "5")
    for name in ("4", "5"):
        wait_unready(cluster, name, f"dkvctl member add {name}")
    assert probe(cluster, "4", "/livez") == (200, "ok\n")
    assert probe(cluster, "4", "/readyz").status == 503
    assert cluster.stop("5") == {"5": 0}
    run_admin_op(cluster, "member_add", "4")
    wait_voting(cluster, "4")
    with cluster.client("4") as kv:
        addresses = [member.client_address for member in kv.members().members]
    assert sorted(addresses) == cluster.endpoints("1", "2", "3", "4")


def test_node_is_live_but_unready_while_loading_state(cluster: Cluster) -> None:
    """A Linux file lease blocks the node's open(), to simulate loading a large database."""
    cluster.stop("3")
    with (cluster.data_dir("3") / "state.db").open("rb") as state:
        # The lease holder gets SIGIO by default, which would kill pytest. SIGURG is ignored.
        fcntl.fcntl(state, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(state, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        cluster.start("3")
        wait_until(
            lambda: fcntl.fcntl(state, fcntl.F_GETLEASE) != fcntl.F_WRLCK, "node 3 opens state.db"
        )
        assert probe(cluster, "3", "/livez") == (200, "ok\n")
        status, reason = probe(cluster, "3", "/readyz")
        assert (status, "loading" in reason) == (503, True)
    wait_until(lambda: probe(cluster, "3", "/readyz").status == 200, "3 is ready")


def test_wiped_initial_member_waits_for_member_replace(
    cluster: Cluster,
) -> None:
    cluster.stop("1", "2")
    wipe(cluster, "3")
    cluster.start("3")
    wait_unready(cluster, "3", "1, 2")
    cluster.start("1", "2")
    wait_unready(cluster, "3", "dkvctl member replace 3")
    run_admin_op(cluster, "member_replace", "3")
    wait_voting(cluster, "3")
    # The abandoned bootstrap attempt left no data worth archiving.
    assert list_archives(cluster, "3") == []


@pytest.mark.nightly
def test_wiped_and_readded_initial_member_finds_its_cluster(cluster: Cluster) -> None:
    """The node must make contact itself, because peers send nothing until it has joined."""
    wipe(cluster, "3")
    run_admin_op(cluster, "member_remove", "3")
    run_admin_op(cluster, "member_add", "3")
    cluster.start("3")
    wait_voting(cluster, "3")


@pytest.mark.nightly
def test_self_restart_keeps_options_read_from_pipe(cluster: Cluster) -> None:
    """The node restarts itself to switch from bootstrapping to joining.

    It cannot read the pipe a second time, but still needs --initial-cluster to find its peers.
    """
    wipe(cluster, "3")
    command = [
        *cluster.launcher("3"),
        *cluster.flags("3", initial_cluster=None),
        "--env-file=/dev/stdin",
    ]
    with cluster.log_path("3").open("wb") as log_file:
        node = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log_file)
        cluster.processes["3"] = node
    assert node.stdin is not None
    with node.stdin:
        node.stdin.write(b"DKV_INITIAL_CLUSTER=1,2,3\n")
    wait_until(
        lambda: cluster.log_messages("3", "joining") or node.poll() is not None,
        "node 3 waits to join or exits",
    )
    assert node.poll() is None


@pytest.mark.nightly
def test_removed_members_archive_old_data_and_rejoin(cluster: Cluster) -> None:
    """Node 4 is removed while it runs, and node 5 while it is stopped."""
    cluster.start("4", "5")
    for name in ("4", "5"):
        run_admin_op(cluster, "member_add", name)
    wait_voting(cluster, "4", "5")
    cluster.stop("5")
    run_admin_op(cluster, "member_remove", "5")
    run_admin_op(cluster, "member_remove", "4")
    assert cluster.wait("4") == ExitCode.REMOVED
    run_admin_op(cluster, "member_add", "5")
    cluster.start("4", "5")
    wait_unready(cluster, "4", "dkvctl member add 4")
    run_admin_op(cluster, "member_add", "4")
    wait_voting(cluster, "4", "5")
    for name in ("4", "5"):
        assert list_archives(cluster, name) == ["1"]
        assert (cluster.data_dir(name) / "former/1/log.db").exists()


@pytest.mark.nightly
def test_node_removed_before_its_first_entry_rejoins_with_new_disk_id(
    cluster: Cluster,
) -> None:
    """A disk id cannot be reused after a removal."""
    cluster.start("4")
    wait_unready(cluster, "4", "dkvctl member add 4")
    cluster.stop("4")
    with closing(SqliteLogStore(cluster.data_dir("4") / "log.db")) as log:
        hard_state = log.hard_state()
    assert hard_state is not None
    run_admin_op(cluster, "member_add", "4")
    certs = cluster.certs
    files = {"cert": certs / "4.cert", "key": certs / "4.key", "cacert": certs / "trust"}
    with NodeClient(
        cluster.endpoints(*INITIAL_MEMBERS), timeout=cluster.wait_timeout_s, **files
    ) as kv:
        # Join on behalf of the stopped node.
        kv.execute(
            ops.Join(name="4", disk_id=hard_state.disk_id, feature_level=CURRENT_RELEASE.level)
        )
    run_admin_op(cluster, "member_remove", "4")
    run_admin_op(cluster, "member_add", "4")
    cluster.start("4")
    wait_voting(cluster, "4")


@pytest.mark.nightly
def test_removed_initial_members_do_not_bootstrap_again(cluster: Cluster) -> None:
    """With empty data directories, the three nodes would agree to bootstrap a second cluster."""
    cluster.start("4")
    run_admin_op(cluster, "member_add", "4")
    wait_voting(cluster, "4")
    run_admin_op(cluster, "leader_transfer", "4")
    for name in INITIAL_MEMBERS:
        run_admin_op(cluster, "member_remove", name)
        assert cluster.wait(name) == ExitCode.REMOVED
    cluster.start(*INITIAL_MEMBERS)
    for name in INITIAL_MEMBERS:
        wait_unready(cluster, name, "join")


@pytest.mark.parametrize("is_evicted", [False, True])
def test_node_that_must_join_without_peers_exits_uninitialized(
    tmp_path: Path, is_evicted: bool
) -> None:
    """The node must exit before it initializes its data directory.

    A directory initialized for bootstrapping would become a second cluster. One initialized for
    joining would keep waiting for a cluster, even after the options were changed.
    """
    state = "new" if is_evicted else "existing"
    with uniform_cluster(tmp_path) as cluster:
        if is_evicted:
            # Mark the directory as that of a removed member, which must never bootstrap again.
            archive.mark_evicted(cluster.data_dir("1"), 7)
        cluster.start("1", initial_cluster="1", initial_cluster_state=state)
        wait_until(
            lambda: any(text in cluster.read_log("1") for text in ("listening", "dkv: ")),
            "the node starts or reports an error",
        )
        assert "--initial-cluster" in cluster.read_log("1")
        assert cluster.wait("1") == ExitCode.MISCONFIGURED
        # Initializing a data directory would create this file.
        assert not (cluster.data_dir("1") / "watermark").exists()


@pytest.mark.nightly
def test_wiped_initial_member_rejoins_restored_cluster(tmp_path: Path) -> None:
    """A restore changes the cluster id, so the id derived from the node's options is wrong."""
    with Cluster(tmp_path / "old", size=1) as old_cluster:
        old_cluster.start()
        with old_cluster.client() as kv:
            kv.put("k", "v")
        old_cluster.ctl(f"snapshot save {tmp_path}/a.dkv")
    with Cluster(tmp_path / "new") as new_cluster:
        restore_cluster(new_cluster, tmp_path / "a.dkv")
        new_cluster.serve()
        new_cluster.kill("n3")
        shutil.rmtree(new_cluster.data_dir("n3"))
        # The wiped node must find its cluster even without a quorum.
        new_cluster.stop("n2")
        new_cluster.start("n3")
        new_cluster.wait_for_log("n3", " joining: ")
        new_cluster.start("n2")
        new_cluster.wait_serving("n1", "n2")
        Operator(new_cluster).execute("member_replace", name="n3")
        with new_cluster.client("n3") as kv:
            assert kv.get("k") is not None
