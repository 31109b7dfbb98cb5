"""Test a rolling upgrade from an earlier commit to the working tree, under load.

    python -m benchmarks.scenarios.rolling_upgrade COMMIT

The old version bootstraps the cluster, because default limits differ between versions. After each
node is upgraded, leadership is transferred to every node in turn. Meanwhile a client of each
version writes, holds locks and watches (see rolling_upgrade_load.py). No call may fail, every node
must have every acknowledged write, and each watch must deliver every write once and in order.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dkv.client import Client
from dkv.release import CURRENT_RELEASE
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.processes.releases import ROOT, MixedVersionCluster, extract_commit
from tests.support.waiting import wait_until

# The number of keys that each activity of each client must write between two upgrade steps.
KEYS_PER_STEP = {"write": 40, "hold": 20, "contend": 2}


@contextmanager
def running_load(cluster: Cluster, name: str, source: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run rolling_upgrade_load.py with the client library from the source tree `source`."""
    options = cluster.client_options("writer") | {"timeout": cluster.wait_timeout_s}
    command = [sys.executable, "-P", Path(__file__).with_name("rolling_upgrade_load.py"), name]
    command += [",".join(cluster.endpoints()), json.dumps(options, default=str)]
    environment = os.environ | {"PYTHONPATH": str(source)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=environment, **pipes) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_for_progress(kv: Client) -> None:
    steps = {
        f"load/{name}/{kind}/": n for name in ("old", "new") for kind, n in KEYS_PER_STEP.items()
    }
    goals = {prefix: kv.count(prefix) + step for prefix, step in steps.items()}
    for prefix, goal in goals.items():
        wait_until(lambda prefix=prefix, goal=goal: kv.count(prefix) >= goal, f"keys in {prefix}")


def upgrade(cluster: MixedVersionCluster, kv: Client) -> None:
    operator = Operator(cluster)
    wait_for_progress(kv)
    for name in cluster.names:
        assert cluster.stop(name) == {name: 0}
        wait_for_progress(kv)
        cluster.old_nodes -= {name}
        cluster.start(name)
        cluster.wait_serving(name)
        for leader in cluster.names:
            while cluster.leader() != leader:
                operator.transfer(leader)
            wait_for_progress(kv)
        versions = {member: info["version"] for member, info in operator.members().items()}
        print(f"upgraded {name} and tested each node as leader; versions: {versions}", flush=True)
    wait_until(
        lambda: kv.execute("member_list")["level"] == CURRENT_RELEASE.level,
        "the feature level is raised",
    )
    wait_for_progress(kv)


def verify(cluster: Cluster, kv: Client, *loads: subprocess.Popen[bytes]) -> str:
    """Stop the clients, check their reports against the nodes' data, and return a summary."""
    for process in loads:
        process.stdin.close()
    reports = [json.loads(process.stdout.readline()) for process in loads]
    writes = {key: revision for report in reports for key, revision in report["writes"].items()}
    for name in cluster.names:
        with cluster.client(name) as client:
            assert {
                item.value.decode(): item.key_revision for item in client.list("load/")
            } == writes
    kv.put("load/end", "")
    expected_events = sorted(map(list, writes.items()), key=lambda write: write[1])
    for process in loads:
        assert json.loads(process.stdout.readline()) == expected_events, (
            "watch events differ from the writes"
        )
    increments = sum("/contend/" in key for key in writes)
    assert int(kv.get("counter").value) == increments, "the lock had two holders at once"
    per_client = " and ".join(f"{len(r['writes'])} by client {r['version']}" for r in reports)
    return (
        f"{len(writes)} writes ({per_client}), none failed or lost; both watches delivered each "
        f"once and in order; two locks held throughout, a third acquired {increments} times; "
        f"longest put {max(report['max_latency_s'] for report in reports):.2f} s"
    )


def run(commit: str) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        MixedVersionCluster(Path(directory) / "nodes") as cluster,
    ):
        cluster.old_source = extract_commit(commit, Path(directory) / "earlier")
        cluster.old_nodes = frozenset(cluster.names)
        cluster.start()
        cluster.wait_serving()
        with cluster.client() as kv:
            kv.put("counter", "0")
            old_level = kv.execute("member_list")["level"]
            with (
                running_load(cluster, "old", cluster.old_source) as old,
                running_load(cluster, "new", ROOT) as new,
            ):
                upgrade(cluster, kv)
                summary = verify(cluster, kv, old, new)
        print(f"Upgraded from level {old_level} to {CURRENT_RELEASE.level}: {summary}.")


if __name__ == "__main__":
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("commit")
    run(parser.parse_args().commit)
