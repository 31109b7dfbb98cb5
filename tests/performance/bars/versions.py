"""Runs a node of an earlier commit together with nodes of this one, under each leader.

    python -m tests.performance.bars.versions COMMIT

The commit is extracted to a temporary folder and run by this interpreter. It founds the cluster,
because versions differ in their default limits, and n1 and n2 are upgraded. With each node in turn
as leader, the script writes and reads through every node. Then n3 is upgraded too.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from tests.system.real.cluster import Cluster
from tests.system.real.releases import Mixed, lay_out

OLD = "n3"


def until(holds: Callable[[], bool], what: str) -> None:
    end = time.monotonic() + 20
    while not holds():
        assert time.monotonic() < end, what
        time.sleep(0.1)


def lead(cluster: Cluster, name: str) -> None:
    with cluster.client() as admin:
        admin.ask("leader_transfer", name=name)
        until(lambda: admin.members()["leader"] == name, f"{name} does not lead")


def exercise(cluster: Cluster, leader: str) -> None:
    for name in cluster.names:
        with cluster.client(name) as kv:
            value = f"{leader} {name}".encode()
            kv.put(b"k", value)
            item = kv.get(b"k")
            assert item is not None
            assert item.value == value
    with cluster.client() as admin:
        survey = admin.ask("member_list")
    told = {m["name"]: m.get("version") for m in survey["members"]}
    print(f"{leader} leads: written and read through all three; versions {told}", flush=True)


def run(commit: str) -> None:
    with tempfile.TemporaryDirectory() as folder, Mixed(Path(folder) / "nodes") as cluster:
        cluster.earlier = lay_out(commit, Path(folder) / "earlier")
        cluster.old = frozenset(cluster.names)
        cluster.start()
        cluster.wait_serving()
        for name in ("n1", "n2"):
            cluster.stop(name)
            cluster.old -= {name}
            cluster.start(name)
            cluster.wait_serving(name)
        for leader in cluster.names:
            lead(cluster, leader)
            exercise(cluster, leader)
        cluster.stop(OLD)
        cluster.earlier = None
        cluster.start(OLD)
        cluster.wait_serving(OLD)
        lead(cluster, OLD)
        exercise(cluster, f"{OLD}, upgraded,")


if __name__ == "__main__":
    raw = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=raw)
    parser.add_argument("commit")
    run(parser.parse_args().commit)
