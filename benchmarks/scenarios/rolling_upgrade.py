"""Upgrades a cluster of an earlier commit to this one, node by node, under load.

    python -m benchmarks.scenarios.rolling_upgrade COMMIT

The commit is extracted to a temporary folder and run by this interpreter. It founds the cluster,
because versions differ in their default limits. After each upgrade, every node leads in turn.
A client of each version writes, holds locks and watches throughout (rolling_upgrade_load.py). No call may
fail; each node must have every acknowledged write, and each watch must have told it once, in order.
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

# How many keys each load adds between two steps, by its kinds of work.
PROGRESS = {"write": 40, "hold": 20, "contend": 2}


@contextmanager
def load(cluster: Cluster, name: str, source: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run rolling_upgrade_load.py with the client in the folder `source`."""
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


def let_work(kv: Client) -> None:
    steps = {f"load/{name}/{kind}/": n for name in ("old", "new") for kind, n in PROGRESS.items()}
    goals = {prefix: kv.count(prefix) + step for prefix, step in steps.items()}
    for prefix, goal in goals.items():
        wait_until(lambda prefix=prefix, goal=goal: kv.count(prefix) >= goal, f"keys in {prefix}")


def upgrade(cluster: MixedVersionCluster, kv: Client) -> None:
    operator = Operator(cluster)
    let_work(kv)
    for name in cluster.names:
        assert cluster.stop(name) == {name: 0}
        let_work(kv)
        cluster.old_nodes -= {name}
        cluster.start(name)
        cluster.wait_serving(name)
        for leader in cluster.names:
            while cluster.leader() != leader:
                operator.transfer(leader)
            let_work(kv)
        versions = {member: told["version"] for member, told in operator.members().items()}
        print(f"{name} is upgraded, and each node has led: {versions}", flush=True)
    wait_until(
        lambda: kv.execute("member_list")["level"] == CURRENT_RELEASE.level, "the level rises"
    )
    let_work(kv)


def judge(cluster: Cluster, kv: Client, *loads: subprocess.Popen[bytes]) -> str:
    """Stop the loads, and compare what they were told with the nodes. Returns the figures."""
    for process in loads:
        process.stdin.close()
    reports = [json.loads(process.stdout.readline()) for process in loads]
    writes = {key: revision for report in reports for key, revision in report["writes"].items()}
    for name in cluster.names:
        with cluster.client(name) as one:
            assert {item.value.decode(): item.key_revision for item in one.list("load/")} == writes
    kv.put("load/end", "")
    in_order = sorted(map(list, writes.items()), key=lambda write: write[1])
    for process in loads:
        assert json.loads(process.stdout.readline()) == in_order, "a watch has told other events"
    turns = sum("/contend/" in key for key in writes)
    assert int(kv.get("turns").value) == turns, "two have held the lock at once"
    by = " and ".join(f"{len(r['writes'])} by client {r['version']}" for r in reports)
    return (
        f"{len(writes)} writes ({by}), none failed or lost; both watches told each once and in "
        f"order; two locks held throughout, {turns} turns at a third; "
        f"longest put {max(report['wait_s'] for report in reports):.2f} s"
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
            kv.put("turns", "0")
            before = kv.execute("member_list")["level"]
            with load(cluster, "old", cluster.old_source) as old, load(cluster, "new", ROOT) as new:
                upgrade(cluster, kv)
                figures = judge(cluster, kv, old, new)
        print(f"Upgraded from level {before} to {CURRENT_RELEASE.level}: {figures}.")


if __name__ == "__main__":
    raw = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=raw)
    parser.add_argument("commit")
    run(parser.parse_args().commit)
