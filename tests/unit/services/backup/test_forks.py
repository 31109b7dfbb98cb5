"""Copies of a cluster that share a repository, compared with a model of their logs."""

from functools import partial
from itertools import count
from random import Random
from typing import Any, NamedTuple, cast

import pytest
from click.testing import CliRunner, Result

from dkv._errors import Code, Compacted, RequestError
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._release import CURRENT_RELEASE
from dkv.client import Client
from dkv.client._blocking.methods import SyncMethods
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.grouping import CallResult
from dkv_actors.core.kv.apply import EntryResults
from dkv_actors.core.kv.incarnation import Incarnation
from dkv_actors.core.kv.reads.backup import read_backup_part
from dkv_actors.core.kv.records import ACCESS_RECORD
from dkv_actors.core.kv.steps import run_to_completion
from dkv_actors.core.kv.terms import MAX_TERMS
from dkv_actors.core.messages.entries import EntryKind, pack_bootstrapped
from dkv_actors.core.messages.payloads import TRUSTED_CALLER
from dkv_cli.ctl.commands import backup, backup_inspect
from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from dkv_services.backup.agent.agent import MAINTENANCE_INTERVAL_S, AgentSettings, BackupAgent
from dkv_services.backup.agent.status import Clock
from dkv_services.backup.catalog import BackupObject, Timeline, find_timelines, parse_name
from dkv_services.backup.chain import read_versions, verify_chain
from dkv_services.backup.file_format import BackupError
from dkv_services.backup.forks import delete_branch
from dkv_services.backup.newer_timelines import require_single_timeline
from dkv_services.backup.object_store import StorageDeniedError, StorageUnreachableError
from dkv_services.backup.repository import Repository
from dkv_services.backup.restore_point import NotRestorableError, RestoreTarget, read_point
from dkv_services.backup.verification import verify_timeline
from tests.support.actors.replica import Replica, unpack_op_responses, write_as
from tests.support.backup.agent_harness import ManualExecutor
from tests.support.backup.memory_store import MemoryStore
from tests.support.protocol.access import toggle_op
from tests.support.seeds import seeds

_ticks_ms = count(1)


class Step(NamedTuple):
    term: int
    time_ms: int
    kind: int
    payload: bytes


class Cluster(Replica):
    """A cluster that starts with a copy of a log."""

    def __init__(self, log: tuple[Step, ...] = ()) -> None:
        super().__init__()
        self.state.incarnation = Incarnation(b"c" * 16)
        self.log = log
        for step in log:
            self._apply(step)
        if not log:
            self.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
            self.write()

    def apply_entry(self, kind: int, payload: bytes = b"") -> EntryResults:
        self.log += (Step(self.term, next(_ticks_ms), kind, payload),)
        return self._apply(self.log[-1])

    def _apply(self, step: Step) -> EntryResults:
        self.term = step.term
        self.cluster_time_ms = step.time_ms
        return super().apply_entry(step.kind, step.payload)

    def elect(self) -> Cluster:
        self.term += 1
        self.apply_entry(EntryKind.NOOP)
        return self

    def write(self) -> None:
        self._run(ops.Put(b"%d" % next(_ticks_ms), b""))

    def change_rules(self) -> None:
        self._run(toggle_op(not self.state.access.roles))

    def compact(self) -> None:
        self._run(ops.Compact())

    def _run(self, op: ops.Operation) -> None:
        assert write_as(self, TRUSTED_CALLER, op.to_wire())[0].code is Code.OK

    def content(self) -> tuple[list[bytes], bytes]:
        keys = [version.key for version in self.state.store.scan(0)]
        return keys, self.state.records.get(ACCESS_RECORD)


class Agent(SyncMethods):
    """An agent, and its client of a cluster that a test may replace."""

    consistency = "linearizable"

    def __init__(self, cluster: Cluster, store: MemoryStore, retention_s: float = 1_000) -> None:
        self.cluster = cluster
        self._elapsed_s = 0.0
        self._jobs = ManualExecutor()
        settings = AgentSettings(snapshot_interval_s=0.03, retention_s=retention_s)
        clock = Clock(lambda: 1_000 + next(_ticks_ms), lambda: self._elapsed_s)
        self._agent = BackupAgent(cast(Client, self), store, settings, self._jobs, clock=clock)
        self.status = self._agent.status

    def _call(self, request: CallSpec[Any], _timeout: float | None = None) -> Any:
        op = ops.Snapshot.from_wire(request.op)
        try:
            [response] = unpack_op_responses(
                run_to_completion(read_backup_part(self.cluster.state, op))
            )
        except InvalidRequestError as error:
            error_type = Compacted if error.code is Code.COMPACTED else RequestError
            raise error_type(error.code, str(error)) from error
        return request.parse(CallResult(response.result, response.revision, "n1"))

    def step(self, seconds: float = 10) -> None:
        self._elapsed_s += seconds
        self._jobs.run_jobs()
        self._agent.step()

    def settle(self) -> Agent:
        for seconds in (10, 0, MAINTENANCE_INTERVAL_S, 0, 0, 0):
            self.step(seconds)
        return self


def restore(store: MemoryStore, timeline: Timeline) -> tuple[list[bytes], bytes]:
    repository = Repository(store)
    point = read_point(
        repository, timeline, RestoreTarget(), partial(verify_chain, repository), print
    )
    keys = [version.key for batch in read_versions(repository, point.plan) for version in batch]
    return keys, point.summary.header.access


def is_prefix(first: tuple[Step, ...], second: tuple[Step, ...]) -> bool:
    return second[: len(first)] == first


class Run:
    """Random changes, elections, copies, and agents that fail."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.store = MemoryStore()
        self.store.on_operation = self._fail_sometimes
        self.retention_s = self.rng.choice([0.02, 1_000])
        cluster = Cluster()
        self.agents = [Agent(cluster, self.store, self.retention_s) for _ in range(3)]
        self.log_by_object: dict[BackupObject, tuple[Step, ...]] = {}

    def _fail_sometimes(self, _operation: str, _name: str) -> None:
        if self.rng.random() < 0.05:
            raise StorageUnreachableError("timed out")

    def turn(self, copy_rate: float) -> None:
        rng = self.rng
        number = rng.randrange(len(self.agents))
        if rng.random() < 0.1:
            self.agents[number] = Agent(self.agents[number].cluster, self.store, self.retention_s)
        agent = self.agents[number]
        if rng.random() < copy_rate:
            log = agent.cluster.log
            agent.cluster = Cluster(log[: max(2, len(log) - rng.choice([0, 1, 9]))]).elect()
        actions = [Cluster.write, Cluster.elect, Cluster.change_rules, Cluster.compact]
        for action in rng.choices(actions, [6, 2, 2, 1], k=rng.randrange(4)):
            action(agent.cluster)
        agent.step()
        agent.step(0)
        for item in filter(None, map(parse_name, self.store.objects)):
            self.log_by_object.setdefault(item, agent.cluster.log[: item.log_index])

    def check_timelines(self) -> None:
        """Check that there is one timeline per history, with exactly the objects of it."""
        stored = filter(None, map(parse_name, self.store.objects))
        logs = {item: self.log_by_object[item] for item in stored}
        histories = {
            frozenset(item for item in logs if is_prefix(logs[item], log)) for log in logs.values()
        }
        longest = {one for one in histories if not any(one < other for other in histories)}
        timelines = find_timelines((name, 0) for name in self.store.objects)
        assert {frozenset(timeline.objects) for timeline in timelines} == longest
        assert len({timeline.id for timeline in timelines}) == len(longest)

    def check_recovery(self) -> None:
        """Check that any cluster can be restored, before and after the other branches are gone."""
        store = self.store
        store.on_operation = lambda *_call: None
        for agent in self.agents:
            agent.cluster.write()
            agent.settle().settle()
            *others, own = find_timelines(store.list())
            assert restore(store, own) == agent.cluster.content()
        for _ in others:
            delete_branch(store, find_timelines(store.list())[0])
        [timeline] = find_timelines(store.list())
        assert restore(store, timeline) == agent.cluster.content()
        errors = agent.status.errors
        assert (agent.settle().status.errors, agent.status.lag_s) == (errors, 0)


@pytest.mark.ci
@pytest.mark.parametrize("copy_rate", [0, 0.1])
@pytest.mark.parametrize("seed", seeds(10, nightly=100))
def test_timelines_are_exactly_the_histories(seed: int, copy_rate: float) -> None:
    run = Run(seed)
    for _ in range(30):
        run.turn(copy_rate)
        run.check_timelines()
    run.check_recovery()


@pytest.mark.ci
@pytest.mark.parametrize("elections_per_step", [1, MAX_TERMS - 1])
def test_history_outlasts_the_terms_that_a_cluster_keeps(elections_per_step: int) -> None:
    store = MemoryStore()
    agent = Agent(Cluster(), store).settle()
    for _ in range(MAX_TERMS // elections_per_step + 1):
        for _ in range(elections_per_step):
            agent.cluster.elect()
        agent.step()
    agent.cluster.write()
    assert not Agent(agent.cluster, store).settle().status.errors
    assert len(find_timelines(store.list())) == 1


@pytest.mark.parametrize("uploads_each_write", [False, True])
def test_clone_without_an_election_is_not_mixed_in(uploads_each_write: bool) -> None:
    store = MemoryStore()
    original = Agent(Cluster(), store).settle()
    clone = Agent(Cluster(original.cluster.log), store).settle()
    for agent, writes in ((clone, 2), (original, 3)):
        for _ in range(writes):
            agent.cluster.write()
            if uploads_each_write and agent is original:
                agent.step()
        agent.step()
    [timeline] = find_timelines(store.list())
    timeline = timeline.without(timeline.bases[1:])
    with pytest.raises(NotRestorableError, match="has forked"):
        restore(store, timeline)
    assert verify_timeline(Repository(store), timeline, print).problems


def test_operator_resolves_a_fork_of_an_idle_cluster(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def run(*arguments: str) -> Result:
        return CliRunner().invoke(cli, ["backup", *arguments], env={"DKV_BACKUP_URL": "backups"})

    store = MemoryStore()
    for module in (backup, backup_inspect):
        monkeypatch.setattr(module, "open_store", lambda _url: store)
    production = Agent(Cluster(), store).settle()
    clone = Cluster(production.cluster.log).elect()
    production.cluster.elect()
    clone.write()
    Agent(clone, store).settle()
    production.settle()
    unwanted, wanted = (timeline.id for timeline in find_timelines(store.list()))
    assert f"is backed up to branch {wanted}" in caplog.text
    with pytest.raises(BackupError, match=wanted):
        require_single_timeline(Repository(store), find_timelines(store.list()))
    for result in (run("verify"), run("export", "", "--to-revision=3"), run("delete-branch", "-y")):
        assert result.exit_code
        assert wanted in result.stderr
        assert unwanted in result.stderr
    assert "2 keys" in run("export", "", "--timeline", unwanted[-8:]).stderr
    assert run("delete-branch", "--timeline", unwanted).exit_code == Exit.USAGE
    assert run("delete-branch", "--timeline", unwanted, "--yes").exit_code == Exit.OK
    assert "has not forked" in run("delete-branch", "--yes").stderr
    assert run("verify").exit_code == Exit.OK
    assert "1 key " in run("export", "").stderr


def test_agents_share_links_in_a_bucket_that_forbids_overwriting() -> None:
    def forbid_overwriting(operation: str, name: str) -> None:
        if operation == "write" and name in store.objects:
            raise StorageDeniedError("the object is immutable")

    store = MemoryStore()
    store.on_operation = forbid_overwriting
    cluster = Cluster()
    agents = [Agent(cluster, store).settle() for _ in range(2)]
    cluster.elect().write()
    assert [agent.settle().status.errors for agent in agents] == [0, 0]
