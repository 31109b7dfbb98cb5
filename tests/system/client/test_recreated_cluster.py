"""Programs keep running while their cluster is wiped and started again."""

import json
import shutil
import signal
from pathlib import Path

from click.testing import CliRunner

from dkv_cli.node.inspect import inspect
from tests.support.processes.cluster import Cluster
from tests.support.processes.dkvctl import Ctl, is_put, read_json_until


def test_clients_and_tail_continue_in_the_new_cluster(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1) as cluster:
        cluster.start()
        cluster.wait_serving()
        with (
            cluster.client() as old_client,
            Ctl(cluster, tmp_path).start("tail", "-o", "jsonl", "--from=1") as tail,
        ):
            try:
                assert old_client.add("n") == 1
                for number in range(20):
                    old_client.put("old", str(number))
                read_json_until(tail, lambda line: bool(line.get("revision") == 22))
                cluster.kill("n1")
                shutil.rmtree(cluster.data_dir("n1"))
                cluster.start()
                cluster.wait_serving()
                with cluster.client() as new_client:
                    assert new_client.put("new", "v").mod_revision == 2
                    assert [new_client.add("n"), old_client.add("n")] == [1, 2]
                    cluster_id = new_client.members().cluster_id
                # `tail` prints a "reset" event when it finds that the cluster has been replaced.
                assert "reset" in [
                    line.get("event") for line in read_json_until(tail, is_put("new"))
                ]
            finally:
                tail.send_signal(signal.SIGINT)
        cluster.stop()
        report = CliRunner().invoke(inspect, [str(cluster.data_dir("n1")), "-o", "json"])
        assert json.loads(report.output)["cluster_id"] == cluster_id.hex()
