"""Each job is booked exactly once, cancelled or dead, while workers and nodes are killed."""

import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from random import Random

import pytest

from dkv.client import Client, Do
from dkv.recipes import WorkQueue
from tests.support.processes.cluster import Cluster
from tests.system.guarantees import queue_worker
from tests.system.guarantees.client_pool import WAIT_TIMEOUT_S, ClientPool
from tests.system.guarantees.queue_history import AddedJob, QueueHistory
from tests.system.guarantees.queue_worker import HOUR_S, QUEUE

JOB_COUNT = 100_000
JOBS_PER_FAULT = 1_000
_BATCH_JOBS = 40
_MAX_BACKLOG = 400
_UNIQUE_NAMES = 200
# The percentage of each kind of job. `queue_worker` knows how the first line's last four fail.
_KINDS = {"plain": 75, "flaky": 3, "requeued": 2, "poison": 1, "postponed": 0.2}
_KINDS |= {"delayed": 10, "unique": 6, "delayed-unique": 2, "distant": 0.8}
# These wait for an hour, so only `cancel` ends them.
_ENDLESS_KINDS = ("postponed", "distant")

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1_200)]


class Soak:
    """Feeds a queue, cancels some of its jobs, and kills its workers and nodes."""

    def __init__(
        self, cluster: Cluster, kv: Client, pool: ClientPool, history: QueueHistory
    ) -> None:
        self.history = history
        self.pool = pool
        self.kills: Counter[str] = Counter()
        self._cluster = cluster
        self._kv = kv
        self._queue = WorkQueue(kv, QUEUE)
        self._rng = Random(1)
        self._numbers = count()
        self._ids: set[str] = set()
        self._workers: dict[str, bool] = {}
        self._worker_numbers = count()
        self._endless: list[int] = []

    def start_workers(self) -> None:
        """Start two blocking and two async workers."""
        for is_async in (False, True) * 2:
            self._start_worker(is_async)

    def feed(self, job_count: int) -> None:
        """Add jobs as fast as the workers start them, and try to cancel a few in any state."""
        history = self.history
        total = len(history.jobs) + job_count
        while missing := total - len(history.jobs):
            self.pool.wait_until(lambda: self._backlog < _MAX_BACKLOG, "the workers make progress")
            self._put_batch(self._draw_kinds(min(missing, _BATCH_JOBS)))
            self._cancel(next(reversed(history.jobs)) - self._rng.randrange(2 * _MAX_BACKLOG))
            if self._endless and self._cancel(self._endless[0]):
                del self._endless[0]

    def feed_with_faults(self) -> None:
        """Add the rest of the jobs. Each round kills a worker, and every third one also a node."""
        cluster = self._cluster
        for number in count():
            missing = JOB_COUNT - len(self.history.jobs)
            self.feed(min(missing, JOBS_PER_FAULT))
            if missing <= JOBS_PER_FAULT:
                return
            self.replace_worker()
            if number % 3 == 0:
                cluster.kill(cluster.follower() if number % 9 == 3 else cluster.leader())
                self.kills["nodes"] += 1
            elif number % 3 == 1:
                cluster.serve(*set(cluster.names) - set(cluster.processes))

    def replace_worker(self) -> None:
        """Kill the worker that has run for the longest, and start another of its kind."""
        name = next(iter(self._workers))
        self.pool.kill(name)
        self.kills["workers"] += 1
        self._start_worker(self._workers.pop(name))

    def drain(self) -> None:
        """Wait until no job is left, kill the workers, and wait until their leases have expired."""

        def is_empty() -> bool:
            for number in endless - self.history.cancelled_s.keys():
                if number in self.history.attempts or self.history.jobs[number].kind == "distant":
                    self._cancel(number)
            return not self._queue.count()

        endless = {n for n, job in self.history.jobs.items() if job.kind in _ENDLESS_KINDS}
        self.pool.wait_until(is_empty, "the queue is empty")
        for name in self._workers:
            self.pool.kill(name)
        self.pool.wait_until(
            lambda: not any(item.lease for item in self._kv.list(f"{QUEUE}/", full=True)),
            "the workers' leases expire",
        )

    @property
    def _backlog(self) -> int:
        """A lower bound of the number of jobs that have yet to start."""
        history = self.history
        settled = len(history.attempts) + len(history.cancelled_s) + len(self._endless)
        return len(history.jobs) - settled

    def _start_worker(self, is_async: bool) -> None:
        name = f"worker{next(self._worker_numbers)}"
        self._workers[name] = is_async
        self.pool.start(name, is_async)

    def _draw_kinds(self, job_count: int) -> list[str]:
        return self._rng.choices(list(_KINDS), list(_KINDS.values()), k=job_count)

    def _put_batch(self, kinds: list[str]) -> None:
        numbers = [next(self._numbers) for _ in kinds]
        names = [
            f"name{self._rng.randrange(_UNIQUE_NAMES)}" if "unique" in kind else None
            for kind in kinds
        ]
        outcome = self._kv.txn(then=list(map(self._build_put, kinds, numbers, names, strict=True)))
        for kind, number, name, job_id in zip(kinds, numbers, names, outcome.results, strict=True):
            if job_id in self._ids:
                assert name, f"two jobs have the id {job_id}"
                continue
            self._ids.add(job_id)
            self.history.jobs[number] = AddedJob(kind, job_id, name, outcome.store_revision)
            if kind in _ENDLESS_KINDS:
                self._endless.append(number)

    def _build_put(self, kind: str, number: int, name: str | None) -> Do:
        delay = self._rng.uniform(0.1, 1) if "delayed" in kind else None
        delay = HOUR_S if kind == "distant" else delay
        return self._queue.put_operation(f"{kind} {number}", delay=delay, unique=name)

    def _cancel(self, number: int) -> bool:
        """Try to cancel a job, if it exists. Return whether this or an earlier call has done so."""
        cancelled_s = self.history.cancelled_s
        if (job := self.history.jobs.get(number)) and self._queue.cancel(job.id):
            assert number not in cancelled_s, f"job {number} was cancelled twice"
            cancelled_s[number] = time.monotonic()
        return number in cancelled_s


@contextmanager
def soaking(cluster: Cluster) -> Iterator[Soak]:
    """After the block, drain the queue and check all guarantees."""
    history = QueueHistory()
    cluster.wait_timeout_s = WAIT_TIMEOUT_S
    with cluster.client(principal="writer") as kv:
        with ClientPool(cluster, queue_worker.__name__, history) as pool:
            soak = Soak(cluster, kv, pool, history)
            yield soak
            soak.drain()
        print(f"{history.verify(kv)}; killed: {dict(soak.kills)}")


def test_every_job_has_one_outcome(cluster: Cluster) -> None:
    with soaking(cluster) as soak:
        soak.start_workers()
        soak.feed_with_faults()
