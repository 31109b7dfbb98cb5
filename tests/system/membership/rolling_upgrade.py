"""Test and time a rolling upgrade from an earlier commit to the working tree, under load.

    python -m tests.system.membership.rolling_upgrade COMMIT

The old version bootstraps the cluster. After each node is upgraded, leadership is transferred to
every node in turn. Meanwhile a client of each
version runs the checked workload of the tests, with locks and watches. No call may fail, and every
node must have every acknowledged write.

Each step prints its duration and the longest gap between two writes. With HEAD as the commit, this
measures a rolling restart. The commit must be release 1.0.0 or later.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from contextlib import AbstractContextManager
from pathlib import Path

from dkv._release import CURRENT_RELEASE
from dkv.client import Client
from dkv_services.admin.monitoring.member_list import fetch_member_list
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.processes.releases import ROOT, extract_commit, use_source
from tests.support.waiting import wait_until
from tests.support.workload.checks import check_mutual_exclusion
from tests.support.workload.process import PYTHON_ARGUMENTS, Settings, WorkloadProcess, workload_in


def checked_workload(
    cluster: Cluster, name: str, source: Path
) -> AbstractContextManager[WorkloadProcess]:
    """Run the workload with the client library from the source tree `source`."""
    process = subprocess.Popen(
        [sys.executable, *PYTHON_ARGUMENTS],
        env=os.environ | {"PYTHONPATH": f"{source}:{source}/actors:{source}/services:{ROOT}"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    client = cluster.client_options("writer") | {"endpoints": cluster.endpoints()}
    settings = Settings(
        [client, client], max_pause_s=0.01, watches=True, contends=True, own_lock=f"held-by-{name}"
    )
    return workload_in(process, settings)


def upgrade(cluster: Cluster, kv: Client, old: WorkloadProcess, new: WorkloadProcess) -> None:
    operator = Operator(cluster)
    for name in cluster.names:
        role = "leader" if name == cluster.leader() else "follower"
        with new.step(f"{role} {name} stops"):
            assert cluster.stop(name) == {name: 0}
        old.wait_for_progress()
        use_source(cluster, None, name)
        with new.step(f"{name} starts"):
            cluster.serve(name)
        for leader in cluster.names:
            with new.step(f"{leader} takes the lead"):
                while cluster.leader() != leader:
                    operator.transfer(leader)
            old.wait_for_progress()
        versions = {member: info.version for member, info in operator.members().items()}
        print(f"upgraded {name} and tested each node as leader; versions: {versions}", flush=True)
    wait_until(
        lambda: fetch_member_list(kv).feature_level == CURRENT_RELEASE.level,
        "the feature level is raised",
    )
    old.wait_for_progress()
    new.wait_for_progress()


def verify(cluster: Cluster, old: WorkloadProcess, new: WorkloadProcess) -> str:
    """Make the checks that involve both workloads, which have finished, and return a summary."""
    errors = old.report.errors + new.report.errors
    assert not errors, errors
    holds = old.report.holds + new.report.holds
    check_mutual_exclusion(holds)
    puts = old.report.acknowledged_puts | new.report.acknowledged_puts
    for name in cluster.names:
        with cluster.client(name) as kv:
            items = (item for item in kv.list("load/") if b"/once/" in item.key)
            assert {item.key.decode(): item.text for item in items} == puts, f"{name} differs"
    return f"{len(puts)} keys created, the lock acquired {len(holds)} times, and no call failed"


def run(commit: str) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        Cluster(Path(directory) / "nodes") as cluster,
    ):
        old_source = extract_commit(commit, Path(directory) / "earlier")
        use_source(cluster, old_source)
        cluster.serve()
        with (
            cluster.client() as kv,
            checked_workload(cluster, "old", old_source) as old,
            checked_workload(cluster, "new", ROOT) as new,
        ):
            old_level = fetch_member_list(kv).feature_level
            upgrade(cluster, kv, old, new)
        summary = verify(cluster, old, new)
        print(f"Upgraded from level {old_level} to {CURRENT_RELEASE.level}: {summary}.")


if __name__ == "__main__":
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("commit")
    run(parser.parse_args().commit)
