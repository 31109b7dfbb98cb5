"""Follows "Expand a single-node cluster" in docs/operations/members.md, then loses a disk.

A node that runs without `--initial-cluster-state existing` and without peers in its options would
bootstrap a second cluster after losing its disk. dkv therefore refuses to grow such a cluster.
"""

import shutil
from pathlib import Path

from dkv._errors import ExitCode
from dkv_cli.exit_codes import Exit
from tests.support.processes.admin_shell import AdminShell
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

RESTART_ADVICE = "--initial-cluster-state existing"


def test_first_node_of_grown_cluster_rejoins_after_disk_loss(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1) as cluster:
        admin = AdminShell(cluster)
        cluster.start("n1", initial_cluster=None)
        with cluster.client() as kv:
            kv.put("k", "v")
        # `member set` adds and removes members until exactly the named nodes remain.
        for command in ("add n2", "add n2 --dry-run", "set n1 n2", "replace n1 n2"):
            code, _output, message = admin.run("member", *command.split())
            assert code == Exit.FAILED
            assert RESTART_ADVICE in message

        cluster.stop("n1")
        cluster.start("n1", initial_cluster=None, initial_cluster_state="existing")
        cluster.wait_serving("n1")
        for name in ("n2", "n3"):
            cluster.prepare_join(name)
            cluster.start(name)
        assert admin.run("member", "set", "n1", "n2", "n3").code == Exit.OK
        cluster.wait_serving()
        assert RESTART_ADVICE not in admin.run("health").stderr
        assert "denied" not in cluster.read_log("n1")

        cluster.stop("n1")
        cluster.start("n1", initial_cluster=None)
        wait_until(
            lambda: RESTART_ADVICE in admin.run("member", "list").stderr, "the member list warns"
        )
        wait_until(lambda: RESTART_ADVICE in admin.run("health").stderr, "the health check warns")
        wait_until(lambda: cluster.log_messages("n1", "single_node_mode"), "the log warns")

        cluster.kill("n1")
        shutil.rmtree(cluster.data_dir("n1"))
        cluster.start("n1", initial_cluster=None, initial_cluster_state="existing")
        assert cluster.wait("n1") == ExitCode.MISCONFIGURED
        assert "dkvctl member replace n1" in cluster.read_log("n1")

        cluster.wait_serving("n2", "n3")
        # This time, --initial-cluster lists all three nodes.
        cluster.start("n1", initial_cluster_state="existing")
        assert admin.run("member", "replace", "n1").code == Exit.OK
        with cluster.client("n1") as kv:
            assert kv.get("k") is not None
