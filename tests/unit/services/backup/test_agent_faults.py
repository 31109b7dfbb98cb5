"""Random runs of two backup agents with crashes and failures, compared with a model."""

from itertools import count
from random import Random

import pytest

from dkv_services.backup.agent.agent import MAINTENANCE_INTERVAL_S
from dkv_services.backup.catalog import BackupObject, Kind
from dkv_services.backup.coverage import SpanStatus, find_spans
from dkv_services.backup.download import fetch_head
from dkv_services.backup.object_store import StorageUnreachableError
from dkv_services.backup.repository import Repository
from tests.support.backup.agent_harness import AgentHarness, SteppedAgent, agent_harness
from tests.support.protocol.access import toggle_op
from tests.support.seeds import seeds

RETENTION_S = 100


class Crash(BaseException):
    """The agent's process has been killed."""


class Run:
    """A workload, its history, and two agents that are restarted when they crash."""

    def __init__(self, harness: AgentHarness) -> None:
        self.harness = harness
        self.agents = [self.new_agent(), self.new_agent()]
        self.states: dict[int, dict[bytes, bytes]] = {1: {}}
        self.written_at_s: dict[int, float] = {}
        self.once_restorable: set[int] = set()
        self.put(b"first")

    def new_agent(self) -> SteppedAgent:
        return SteppedAgent(self.harness, snapshot_interval_s=30, retention_s=RETENTION_S)

    def put(self, key: bytes) -> None:
        revision = max(self.states) + 1
        self.harness.kv.put(key, b"%d" % revision)
        self.states[revision] = self.states[revision - 1] | {key: b"%d" % revision}
        self.written_at_s[revision] = self.harness.elapsed_s

    def step(self, number: int, runs_jobs: bool = True) -> None:
        try:
            self.agents[number].step()
            if runs_jobs:
                self.agents[number].jobs.run_jobs()
        except Crash:
            self.agents[number] = self.new_agent()
        self.check_nothing_is_lost()

    def restorable(self) -> set[int]:
        return {
            revision
            for span in self.harness.timeline.ranges
            for revision in range(span.first_revision, span.last_revision + 1)
        }

    def check_nothing_is_lost(self) -> None:
        restorable = self.restorable()
        self.once_restorable |= restorable
        for revision in self.once_restorable - restorable:
            assert revision < max(restorable)
            assert self.written_at_s[revision + 1] <= self.harness.elapsed_s - RETENTION_S
        for agent in self.agents:
            assert agent.status.revision <= max(restorable, default=0)
        assert not restorable or self.harness.timeline.newest_access()

    def check_recovery(self) -> None:
        harness = self.harness
        harness.store.on_operation = lambda *_call: None
        for _ in range(2):
            self.agents[0].settle(MAINTENANCE_INTERVAL_S)
        assert self.agents[0].status.lag_s == 0
        assert max(self.restorable()) == max(self.states)
        assert all(span.status is not SpanStatus.MISSING for span in find_spans(harness.timeline))
        for revision in self.restorable():
            assert harness.restore(revision=revision) == self.states[revision]
        access = harness.timeline.newest_access()
        assert access
        assert Repository(harness.store, ()).read_access(access) == fetch_head(harness.kv).access


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(30))
def test_two_failing_agents_keep_the_history_restorable(seed: int) -> None:
    rng = Random(seed)

    def fail_sometimes(_operation: str, _name: str) -> None:
        if rng.random() < 0.1:
            raise rng.choice([Crash(), StorageUnreachableError("timed out")])

    with agent_harness() as harness:
        run = Run(harness)
        foreign = {
            f"{fetch_head(harness.kv).cluster_id.hex()}/notes.txt": b"notes",
            BackupObject(b"other", Kind.CHANGES, 0, 1, 1, 1).name: b"changes",
        }
        harness.store.objects |= foreign
        harness.store.on_operation = fail_sometimes
        for _ in range(80):
            harness.elapsed_s += rng.choice([1, 5, 10])
            for _ in range(rng.randrange(3)):
                run.put(b"key%d" % rng.randrange(5))
            if rng.random() < 0.05:
                harness.kv.compact(keep=0)
            if rng.random() < 0.2:
                harness.kv.execute(toggle_op(not harness.kv.access.rules().roles))
            run.step(rng.randrange(2), runs_jobs=rng.random() < 0.5)
        run.check_recovery()
        assert foreign.items() <= harness.store.objects.items()


def run_with_fault(call_number: int, fault: BaseException) -> list[str]:
    """Fail one call to the store in a run with a gap and retention. Return all operations."""
    operations: list[str] = []

    def fail_once(operation: str, _name: str) -> None:
        operations.append(operation)
        if len(operations) == call_number:
            raise fault

    with agent_harness() as harness:
        run = Run(harness)
        harness.store.on_operation = fail_once
        for turn in range(6):
            harness.elapsed_s += RETENTION_S * 0.6
            run.put(b"a")
            run.put(b"b")
            if turn == 1:
                harness.kv.compact(keep=0)
                harness.kv.execute(toggle_op(True))
            run.step(0)
            assert all(
                span.status is not SpanStatus.MISSING for span in find_spans(harness.timeline)
            )
        run.check_recovery()
    return operations


@pytest.mark.ci
@pytest.mark.parametrize("fault", [Crash(), StorageUnreachableError("timed out")], ids=repr)
def test_agent_recovers_from_a_fault_at_every_store_call(fault: BaseException) -> None:
    for call_number in count(1):
        operations = run_with_fault(call_number, fault)
        if len(operations) < call_number:
            break
    assert set(operations) == {"list", "write", "written", "delete"}
