"""Backup agents on an in-memory cluster and store, with clocks and jobs under a test's control."""

from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from dkv._errors import DkvError
from dkv.testing import MemoryCluster
from dkv.testing import _node as node
from dkv_actors.core.messages.address import Instant
from dkv_services.backup.agent.agent import AgentSettings, BackupAgent
from dkv_services.backup.agent.status import Clock
from dkv_services.backup.catalog import Timeline, find_timelines
from dkv_services.backup.chain import read_versions, verify_chain
from dkv_services.backup.encryption import AgeIdentity
from dkv_services.backup.repository import Repository
from dkv_services.backup.restore_point import RestoreTarget, read_point
from tests.support.backup.memory_store import MemoryStore

_START_MS = 1_800_000_000_000


class ManualExecutor(Executor):
    """Runs jobs only when `run_jobs` is called."""

    def __init__(self) -> None:
        self._jobs: list[tuple[Future[Any], Callable[[], Any]]] = []

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Queue a job."""
        future: Future[Any] = Future()
        self._jobs.append((future, partial(fn, *args, **kwargs)))
        return future

    def run_jobs(self) -> bool:
        """Run the queued jobs, and return whether there were any."""
        jobs = self._jobs
        self._jobs = []
        for future, job in jobs:
            try:
                future.set_result(job())
            except DkvError as error:
                future.set_exception(error)
        return bool(jobs)


class SteppedAgent(BackupAgent):
    """An agent with a `ManualExecutor`. The keyword arguments are those of `AgentSettings`."""

    def __init__(self, harness: AgentHarness, **settings: Any) -> None:
        self._harness = harness
        self.jobs = ManualExecutor()
        clock = Clock(lambda: harness.wall_ms + harness.agent_skew_ms, lambda: harness.elapsed_s)
        super().__init__(
            harness.agent_kv, harness.store, AgentSettings(**settings), self.jobs, clock=clock
        )

    def settle(self, seconds: float = 10) -> None:
        """Advance the time, then step until no job remains."""
        self._harness.elapsed_s += seconds
        self.step()
        while self.jobs.run_jobs():
            self.step()


class AgentHarness:
    """A cluster and a repository.

    Attributes:
        kv: An admin's client.
        agent_kv: The agents' client, which has the backup role.
        elapsed_s: The simulated time.
        agent_skew_ms: How far the agents' clock is ahead of the cluster's.
    """

    def __init__(self, cluster: MemoryCluster) -> None:
        self.cluster = cluster
        self.kv = cluster.client()
        self.agent_kv = cluster.client(name="agent", role="backup")
        self.store = MemoryStore()
        self.elapsed_s = 0.0
        self.agent_skew_ms = 0

    @property
    def wall_ms(self) -> int:
        """The cluster's Unix time."""
        return _START_MS + round(self.elapsed_s * 1_000)

    @property
    def timeline(self) -> Timeline:
        """The newest timeline. Reading it triggers no faults."""
        timelines = find_timelines((name, len(data)) for name, data in self.store.objects.items())
        return timelines[-1] if timelines else Timeline(b"", ())

    def start_agent(self, **settings: Any) -> SteppedAgent:
        """Return a new agent that has done its first work."""
        agent = SteppedAgent(self, **settings)
        agent.settle()
        return agent

    def restore(
        self,
        *identities: AgeIdentity,
        revision: int | None = None,
        warn: Callable[[str], None] = pytest.fail,
    ) -> dict[bytes, bytes]:
        """Verify a restore point, and return its keys and values."""
        repository = Repository(self.store, identities)
        verify = partial(verify_chain, repository)
        plan = read_point(
            repository, self.timeline, RestoreTarget(revision=revision), verify, warn
        ).plan
        batches = read_versions(repository, plan)
        values = {version.key: version.value for batch in batches for version in batch}
        return {key: value for key, value in values.items() if value is not None}


@contextmanager
def agent_harness() -> Iterator[AgentHarness]:
    """Start a cluster whose writes carry the simulated time."""
    real_now = node._now
    with MemoryCluster() as cluster:
        harness = AgentHarness(cluster)
        with patch.object(node, "_now", lambda: Instant(real_now().us, harness.wall_ms)):
            yield harness
