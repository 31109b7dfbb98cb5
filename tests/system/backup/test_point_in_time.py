"""After a run with many faults, every restore from S3 equals a model of the history.

The tests of this module share one run, whose cluster is gone by the time they restore.
"""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from dkv.client import AccessList, Client
from tests.support.backup.deployment import AgentProcess, EncryptedRepository
from tests.support.backup.s3_server import S3Server
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.backup.history import DeletePrefix, Put
from tests.system.backup.workload import Workload

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]

FAULT_ROUNDS = 4
RANDOM_REVISIONS = 20
RANDOM_TIMES = 5
# A short run still has many segments and several base snapshots.
AGENT_OPTIONS = ("--interval=200ms", "--snapshot-interval=8s")


class FaultyRun:
    """Injects faults while a cluster is being written to and backed up."""

    def __init__(self, cluster: Cluster, kv: Client, agent: AgentProcess, rng: Random) -> None:
        self.workload = Workload(cluster, rng)
        self._cluster = cluster
        self._kv = kv
        self._agent = agent
        self._rng = rng

    def inject_faults(self, repository: EncryptedRepository) -> None:
        faults = [
            self._kill_leader,
            self._kill_agent,
            self._compact_behind_agent,
            self.change_access,
            lambda: self._run_second_agent(repository),
        ] * FAULT_ROUNDS
        self._rng.shuffle(faults)
        for fault in faults:
            fault()
            self.workload.wait_for_writes(self._rng.randint(10, 40))

    def _kill_leader(self) -> None:
        leader = self._cluster.leader()
        self._cluster.kill(leader)
        self.workload.wait_for_writes()
        self._cluster.start(leader)
        self._cluster.wait_serving(leader)

    def _kill_agent(self) -> None:
        self._agent.wait_until_caught_up()
        self.workload.wait_for_writes(self._rng.randint(1, 20))
        self._agent.kill()
        self._agent.start()

    def _compact_behind_agent(self) -> None:
        revision = self.workload.history.revision
        self._agent.wait_until_caught_up()
        self._kv.compact(revision)

    def _run_second_agent(self, repository: EncryptedRepository) -> None:
        with AgentProcess(repository, self._cluster, *AGENT_OPTIONS) as second_agent:
            second_agent.wait_until_caught_up()
            self.workload.wait_for_writes(60)

    def change_access(self) -> None:
        name = f"client-{self._rng.getrandbits(32)}"
        self._kv.access.grant(name, read=[b"random/"])
        self._kv.access.assign(name, "reader")
        self._kv.access.revoke(name, serial=1, until=int(datetime.now(UTC).timestamp()) + 86_400)

    def interrupt_storage(self, server: S3Server) -> None:
        """Kill the S3 server, and restart it once the agent has reported an error."""
        errors = self._agent.read_metric("errors_total")
        server.stop()
        try:
            wait_until(
                lambda: self._agent.read_metric("errors_total") > errors,
                "an upload fails",
                timeout_s=120,
                interval_s=0.1,
            )
        finally:
            server.start()

    def delete_many_keys(self) -> int:
        """Delete 4,000 keys in one write, and return its revision."""
        for batch in range(40):
            puts = [Put(b"many/%d/%d" % (batch, number), b"x") for number in range(100)]
            self.workload.write(self._kv, *puts)
        return self.workload.write(self._kv, DeletePrefix(b"many/"))

    def compact_ahead_of_agent(self) -> range:
        """Return the revisions that the agent could not back up. The workload must be stopped."""
        self._agent.wait_until_caught_up()
        self._agent.kill()
        first_lost = self.workload.history.revision + 1
        with self.workload.running():
            self.workload.wait_for_writes()
        self._kv.compact(self.workload.history.revision)
        self._agent.start()
        self._agent.wait_until_caught_up()
        assert self._agent.read_metric("gaps_total") == 1
        # The nodes were still purging, each at its own pace, when the agent took the new base.
        assert self._agent.read_metric("errors_total") == 0
        return range(first_lost, self.workload.history.revision)


class Backup(NamedTuple):
    """The repository that the run left behind, and what it should contain."""

    repository: EncryptedRepository
    workload: Workload
    newest_access: AccessList
    gap: range
    large_delete_revision: int
    expiry_revision: int

    def assert_restores(self, revision: int, directory: Path, *options: str) -> None:
        """Check that a restore with these options yields the state at `revision`."""
        with self.repository.restored_node(directory, *options) as node, node.client() as kv:
            self.workload.assert_restored(kv, revision)
            assert kv.access.rules() == self.newest_access

    def assert_restores_revisions(self, revisions: list[int], directory: Path) -> None:
        for revision in revisions:
            self.assert_restores(revision, directory / str(revision), f"--to-revision={revision}")


@pytest.fixture(scope="module")
def backup(server: S3Server, tmp_path_factory: pytest.TempPathFactory) -> Backup:
    directory = tmp_path_factory.mktemp("point-in-time")
    with Cluster(directory / "cluster") as cluster:
        cluster.start()
        return run_with_faults(cluster, server, EncryptedRepository(server, directory))


def run_with_faults(cluster: Cluster, server: S3Server, repository: EncryptedRepository) -> Backup:
    cluster.wait_serving()
    with cluster.client() as kv, AgentProcess(repository, cluster, *AGENT_OPTIONS) as agent:
        run = FaultyRun(cluster, kv, agent, Random(1))
        agent.wait_until_caught_up()
        with run.workload.running():
            large_delete_revision = run.delete_many_keys()
            expiry_revision = run.workload.let_lease_expire(kv)
            run.interrupt_storage(server)
        gap = run.compact_ahead_of_agent()
        with run.workload.running():
            run.inject_faults(repository)
        agent.wait_until_caught_up()
        # No revision follows this change, so it must be shipped on its own.
        run.change_access()
        agent.wait_until_caught_up()
        access = kv.access.rules()
    return Backup(repository, run.workload, access, gap, large_delete_revision, expiry_revision)


def test_newest_state_is_the_default(backup: Backup, tmp_path: Path) -> None:
    backup.assert_restores(backup.workload.history.revision, tmp_path)


def test_random_revisions(backup: Backup, tmp_path: Path) -> None:
    writes = backup.workload.history.writes
    revisions = [write.revision for write in writes if write.revision not in backup.gap]
    backup.assert_restores_revisions(Random(1).sample(revisions, RANDOM_REVISIONS), tmp_path)


def test_random_times(backup: Backup, tmp_path: Path) -> None:
    history = backup.workload.history
    # The repository cannot tell when the revision before the gap was superseded.
    unknown = range(backup.gap.start - 1, backup.gap.stop + 1)
    writes = [write for write in history.writes[2:-2] if write.revision not in unknown]
    for write in Random(2).sample(writes, RANDOM_TIMES):
        for timestamp_ms in (write.timestamp_ms - 1, write.timestamp_ms):
            moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=timestamp_ms)
            option = f"--to-time={moment.isoformat(timespec='milliseconds')}"
            directory = tmp_path / f"{write.revision}-{timestamp_ms}"
            backup.assert_restores(history.revision_at(timestamp_ms), directory, option)


def test_large_delete_is_not_split(backup: Backup, tmp_path: Path) -> None:
    last = backup.large_delete_revision
    backup.assert_restores_revisions([last - 1, last], tmp_path)


def test_key_returns_with_the_lease_that_later_expired(backup: Backup, tmp_path: Path) -> None:
    backup.assert_restores_revisions([backup.expiry_revision - 1], tmp_path)


def test_both_sides_of_the_gap_are_restorable(backup: Backup, tmp_path: Path) -> None:
    backup.assert_restores_revisions([backup.gap.start - 1, backup.gap.stop], tmp_path)


def test_restore_into_the_gap_names_the_nearest_points(backup: Backup, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, size=1)
    command = backup.repository.restore_command(cluster, "n1", f"--to-revision={backup.gap[5]}")
    result = backup.repository.shell.run(*command)
    assert result.returncode != 0
    for revision in (backup.gap.start - 1, backup.gap.stop):
        assert f"revision {revision}" in result.stderr.decode()
    assert not list(cluster.data_dir("n1").glob("*.db"))


def test_everything_outside_the_gap_is_listed_and_intact(backup: Backup) -> None:
    repository = backup.repository
    (timeline,) = json.loads(repository.run("dkvctl", "-ojson", "backup", "list", repository.url))
    assert [(part["status"], part["last_revision"]) for part in timeline["ranges"]] == [
        ("restorable", backup.gap.start - 1),
        # The state at this revision is restorable, but the write that led to it is unknown.
        ("gap", backup.gap.stop),
        ("restorable", backup.workload.history.revision),
    ]
    identity = f"--identity={repository.identity}"
    repository.run("dkvctl", "backup", "verify", repository.url, identity)
