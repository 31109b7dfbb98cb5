"""Test and time a rolling upgrade from an earlier commit to the working tree, and the way back.

    python -m tests.system.membership.rolling_upgrade COMMIT

This follows docs/operations/upgrade.md: it upgrades with the feature level held, rolls back, and
then upgrades for good. After each node's restart, every node takes the lead in turn.

Meanwhile, a client of each version runs the checked workload of the tests, with watches and locks.
Each also has a producer and a worker of one queue, and a replica of one scheduled task. None of
their calls may fail, and all must make progress at each step. An etcd client runs the workload too,
and may see errors, but no wrong result. The backup agent changes its version with the nodes. In the
end, every node must have every acknowledged write, as must the backup. The earlier version must be
able to restore that backup for as long as the level is held.

The history is short, so every leader compacts. A setting's old value must outlast those
compactions, on every node and in the backup.

Each step prints its duration and the longest gap between two writes. With HEAD as the commit, this
measures a rolling restart. The commit must be release 3.0.0 or later.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dkv._protocol import ops
from dkv._protocol.results import HistoryResult
from dkv._release import CURRENT_RELEASE
from dkv_services.admin.monitoring.member_list import fetch_member_list
from tests.support.backup.deployment import AgentProcess, EncryptedRepository, connection_flags
from tests.support.processes.cluster import Cluster
from tests.support.processes.membership import Operator
from tests.support.processes.releases import ROOT, extract_commit, python_path_for, use_source
from tests.support.waiting import wait_until
from tests.support.workload import etcd
from tests.support.workload.checks import check_mutual_exclusion
from tests.support.workload.process import PYTHON_ARGUMENTS, Settings, WorkloadProcess, workload_in
from tests.support.workload.recipes import QUEUE, check_work
from tests.support.workload.runner import Workload

NODE_OPTIONS = ("--etcd-open", "--history-versions-max=1500")


def checked_workload(
    cluster: Cluster, name: str, source: Path
) -> AbstractContextManager[WorkloadProcess]:
    """Run the workload with the client library from the source tree `source`."""
    process = subprocess.Popen(
        [sys.executable, *PYTHON_ARGUMENTS],
        env=os.environ | {"PYTHONPATH": f"{python_path_for(source)}:{ROOT}"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    client = cluster.client_options("writer") | {"endpoints": cluster.endpoints()}
    settings = Settings(
        [client, client],
        max_pause_s=0.05,
        watches=True,
        contends=True,
        own_lock=f"held-by-{name}",
        works=True,
    )
    return workload_in(process, settings)


@contextmanager
def etcd_workload(cluster: Cluster) -> Iterator[Workload]:
    """Run the workload through the etcd ports. It contends for the same lock as the others."""
    with ExitStack() as stack:
        connections = [stack.enter_context(cluster.etcd.grpc(name)) for name in cluster.names]
        writer, watcher, contender = (etcd.FailoverClient(connections, n) for n in range(3))
        yield stack.enter_context(
            Workload(
                [etcd.EtcdRecorder(writer)],
                watchers=[partial(etcd.watch, watcher)],
                contenders=[partial(etcd.hold_lock, contender, etcd.acquire_with_service)],
            )
        )


@dataclass
class Deployment:
    """A cluster with its backup, and the workloads of an old, a new and an etcd client."""

    cluster: Cluster
    repository: EncryptedRepository
    agent: AgentProcess
    old: WorkloadProcess
    new: WorkloadProcess
    etcd: Workload

    def install(self, source: Path, version: str, max_level: int | None) -> None:
        """Restart the followers, the leader and the backup agent with another source tree."""
        cluster = self.cluster
        print(f"installing {version}" + (f" at level {max_level}" if max_level else ""), flush=True)
        use_source(cluster, source)
        use_commands(self.repository, source)
        options = {"feature_level_max": str(max_level)} if max_level else {}
        leader = cluster.leader()
        for name in sorted(cluster.names, key=lambda name: name == leader):
            with self.new.step(f"{'leader' if name == leader else 'follower'} {name} restarts"):
                assert cluster.stop(name) == {name: 0}
                self._wait_for_progress()
                cluster.serve(name, **options)
                wait_until(self._is_healthy, "`dkvctl health` succeeds")
            self._pass_the_lead_around(leader)
        self.agent.wait_until_caught_up()
        self.agent.kill()
        self.agent.start()
        assert {member.version for member in Operator(cluster).members().values()} == {version}
        assert max_level in (None, read_feature_level(cluster))
        self.repository.run("dkvctl", *connection_flags(cluster), "check", "hash")

    def _is_healthy(self) -> bool:
        return not self.repository.shell.ctl(*connection_flags(self.cluster), "health").returncode

    def _pass_the_lead_around(self, last: str) -> None:
        for name in sorted(self.cluster.names, key=lambda name: name == last):
            with self.new.step(f"{name} takes the lead"):
                while self.cluster.leader() != name:
                    Operator(self.cluster).transfer(name)
                self._wait_for_progress()

    def outrun_setting(self, key: str) -> None:
        """Change a key, and wait until the load has made every node compact its old value."""
        with self.cluster.client() as kv:
            kv.put(key, "old")
            revision = kv.put(key, "new").mod_revision
        for name in self.cluster.names:
            with self.cluster.client(name) as kv:
                while kv.status().state_machine.compact_revision <= revision:
                    self._wait_for_progress()

    def _wait_for_progress(self) -> None:
        self.old.wait_for_progress()
        self.etcd.wait_for_progress()

    def check_restore(
        self, source: Path, puts: dict[str, str], settings: dict[str, list[str]]
    ) -> None:
        """Restore the backup with a source tree's commands, and check its keys and old values."""
        self.agent.wait_until_caught_up()
        use_commands(self.repository, source)
        with (
            tempfile.TemporaryDirectory(dir=self.cluster.directory) as directory,
            self.repository.restored_node(Path(directory) / "restored") as restored,
        ):
            check_puts(restored, "n1", puts)
            check_histories(restored, "n1", settings)

    def verify(self) -> str:
        """Check the finished workloads against each other and the data, and return a summary."""
        old, new = self.old.report, self.new.report
        errors = old.errors + new.errors
        assert not errors, errors
        holds = old.holds + new.holds + self.etcd.holds
        check_mutual_exclusion(holds)
        check_work([old.work, new.work])
        with self.cluster.client() as kv:
            assert not list(kv.list(f"{QUEUE}/")), "the finished jobs have left keys"

        puts = old.acknowledged_puts | new.acknowledged_puts | self.etcd.acknowledged_puts()
        settings = {"config/held": ["new", "old"], "config/raised": ["new", "old"]}
        for name in self.cluster.names:
            check_puts(self.cluster, name, puts)
            check_histories(self.cluster, name, settings)
        self.check_restore(ROOT, puts, settings)
        return (
            f"{len(puts)} keys created, the lock acquired {len(holds)} times, "
            f"{len(old.work.job_runs)} old and {len(new.work.job_runs)} new runs of jobs, "
            f"{len(old.work.scheduled_runs)} and {len(new.work.scheduled_runs)} of the schedule, "
            f"and no native call failed; {len(self.etcd.errors)} etcd calls failed"
        )


def use_commands(repository: EncryptedRepository, source: Path) -> None:
    """Run the next `dkv` and `dkvctl` commands, including the agent, from this source tree."""
    repository.shell.environment["PYTHONPATH"] = python_path_for(source)


def check_puts(cluster: Cluster, name: str, puts: dict[str, str]) -> None:
    with cluster.client(name) as kv:
        stored = {item.key.decode(): item.text for item in kv.list("load/")}
    assert puts.items() <= stored.items(), f"{cluster.data_dir(name)} lacks a write"


def check_histories(cluster: Cluster, name: str, values_by_key: dict[str, list[str]]) -> None:
    with cluster.client(name) as kv:
        for key, values in values_by_key.items():
            history = HistoryResult.from_wire(kv.execute(ops.History(key=key.encode())).result)
            assert [version.text for version in history.versions] == values, (name, key)


def read_feature_level(cluster: Cluster) -> int:
    with cluster.client() as kv:
        return fetch_member_list(kv).feature_level


def run(commit: str) -> None:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        old_source = extract_commit(commit, directory / "earlier")
        cluster = Cluster(directory / "nodes", etcd="http", options=[*NODE_OPTIONS])
        stack.enter_context(cluster)
        use_source(cluster, old_source)
        cluster.serve()
        old_version = Operator(cluster).members()["n1"].version
        old_level = read_feature_level(cluster)
        repository = EncryptedRepository(None, directory / "backup")
        use_commands(repository, old_source)
        with AgentProcess(repository, cluster) as agent:
            with (
                checked_workload(cluster, "old", old_source) as old,
                checked_workload(cluster, "new", ROOT) as new,
                etcd_workload(cluster) as etcd_client,
            ):
                assert old.report.client_version == old_version
                deployment = Deployment(cluster, repository, agent, old, new, etcd_client)
                deployment.install(ROOT, CURRENT_RELEASE.version, old_level)
                deployment.outrun_setting("config/held")
                new.wait_for_progress()
                settings = {"config/held": ["new", "old"]}
                deployment.check_restore(old_source, new.report.acknowledged_puts, settings)
                deployment.install(old_source, old_version, old_level)
                deployment.install(ROOT, CURRENT_RELEASE.version, None)
                wait_until(
                    lambda: read_feature_level(cluster) == CURRENT_RELEASE.level,
                    "the feature level is raised",
                )
                deployment.outrun_setting("config/raised")
            summary = deployment.verify()
        print(f"Upgraded from {old_version} to {CURRENT_RELEASE.version}: {summary}.")


if __name__ == "__main__":
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("commit")
    run(parser.parse_args().commit)
