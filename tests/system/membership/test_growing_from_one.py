"""The steps of "Growing from one node" in docs/operations/members.md, then a lost disk."""

import shutil
from pathlib import Path

from dkv.errors import ExitCode
from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.membership.test_member_commands import AdminShell

ADVICE = "Restart n1 with --initial-cluster-state existing"


def test_the_first_node_of_a_grown_cluster_rejoins_after_losing_its_disk(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1) as cluster:
        admin = AdminShell(cluster)
        alone = {"initial_cluster": "", "advertise_nodes": ""}
        cluster.start("n1", **alone)
        with cluster.client() as kv:
            kv.put("k", "v")
        for command in ("add n2", "add n2 --dry-run", "set n1 n2", "replace n1 n2"):
            code, _output, message = admin.type("member", *command.split())
            assert code == Exit.UNMET
            assert ADVICE in message

        cluster.stop("n1")
        cluster.start("n1", **alone, initial_cluster_state="existing")
        cluster.wait_serving("n1")
        for name in ("n2", "n3"):
            cluster.prepare_join(name)
            cluster.start(name)
        assert admin.type("member", "set", "n1", "n2", "n3")[0] == Exit.DONE
        cluster.wait_serving()
        assert ADVICE not in admin.type("health")[2]
        assert "denied" not in cluster.read_log("n1")

        cluster.stop("n1")
        cluster.start("n1", **alone)
        wait_until(lambda: ADVICE in admin.type("member", "list")[2], "the member list warns")
        wait_until(lambda: ADVICE in admin.type("health")[2], "the health check warns")
        wait_until(lambda: ADVICE in cluster.read_log("n1"), "the log warns")

        cluster.kill("n1")
        shutil.rmtree(cluster.data_dir("n1"))
        cluster.start("n1", **alone, initial_cluster_state="existing")
        assert cluster.wait("n1") == ExitCode.MISCONFIGURED
        assert "dkvctl member replace n1" in cluster.read_log("n1")

        cluster.wait_serving("n2", "n3")
        cluster.start("n1", initial_cluster_state="existing")  # --initial-cluster names all three
        assert admin.type("member", "replace", "n1")[0] == Exit.DONE
        with cluster.client("n1") as kv:
            assert kv.get("k") is not None
