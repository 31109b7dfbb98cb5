"""The workload for `AsyncWorkQueue`."""

import asyncio
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import cycle

from dkv._errors import LeaseLost, Uncertain
from dkv._limits import DEFAULT_VALUE_BYTES
from dkv._pause import begin_pause, encode_pause
from dkv.client import Do
from dkv.recipes import AsyncJob, AsyncWorkQueue
from dkv_actors.core.limits import MAX_TXN_READ_BYTES
from tests.simulation.recipes.queue_ledger import RESULTS, QueueLedger, label_of
from tests.simulation.recipes.workload import OUTAGE_ERRORS, Workload, started
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

# The name of its dead-letter queue has the documented maximum of 4,000 bytes.
LONGEST_NAME = "q" * (4_000 - len("/dead-letters"))
_MAX_ATTEMPTS = 2
_RETRY_DELAY_S = 2


class WorkQueueWorkload(Workload):
    """The operator adds, cancels and pauses jobs. Clients claim them, or run a worker for a while.

    A `QueueLedger` checks each revision. This class compares that with what the calls have said.
    """

    name = "emails"

    def __init__(self, world: World, ttl: float) -> None:
        super().__init__(world, ttl)
        self._ledger = QueueLedger(world, self.name)
        self._added: list[str] = []  # The ids that `put` has returned.
        self._claimants: list[ClientProcess] = []
        self._served: set[ClientProcess] = set()
        # What `ack` has told each claim, by id and token: whether it has acknowledged the job.
        self._outcomes: dict[tuple[str, int], bool] = {}
        self._retries: Counter[str] = Counter()
        self._cancelled: set[str] = set()

    def start(self) -> None:
        super().start()
        self.spawn(self.operator, self._produce_forever())
        self.spawn(self.operator, self._operate_forever())

    async def use(self, client: ClientProcess) -> None:
        if self.rng.random() < 0.5:
            await self._claim_one(client)
            return
        worker = self._open(client).worker(partial(self._handle, client), concurrency=3)
        async with started(worker):
            await asyncio.sleep(2)

    async def use_briefly(self, client: ClientProcess) -> None:
        queue = self._open(client)
        self.spawn(self.operator, self._put(self.operator, pause=0.05, unique="name"))
        async with await queue.claim() as job:
            await job.retry(0)
        # This marks the job as interrupted, with fewer cancellation points than another claim.
        await client.kv.put(f"{self.name}/.claims/{job.token:016x}.1-retry-{job.id}", "")
        async with await queue.claim() as job:
            await self._acknowledge(job)
        job_id, *_ids = await asyncio.gather(*[self._put(client) for _ in range(4)])
        # This one is a suspect.
        await client.kv.put(f"{self.name}/.attempts/{job_id}", "+000")
        async with queue.worker(self._finish, concurrency=2):
            await asyncio.sleep(0.05)

    def _open(self, client: ClientProcess) -> AsyncWorkQueue:
        return AsyncWorkQueue(
            client.kv,
            self.name,
            ttl=self.ttl,
            max_attempts=_MAX_ATTEMPTS,
            retry_delay=_RETRY_DELAY_S,
        )

    async def _produce_forever(self) -> None:
        rng = self.rng
        while True:
            # A burst makes workers take and acknowledge jobs in batches.
            count = rng.choice((1, 1, 4))
            await asyncio.sleep(rng.uniform(0, 1.0) * count)
            puts = [
                self._put(
                    self.operator,
                    delay=rng.choice((None, None, rng.uniform(0, 3))),
                    unique=rng.choice((None, None, None, "a", "b")),
                )
                for _ in range(count)
            ]
            for result in await asyncio.gather(*puts, return_exceptions=True):
                assert isinstance(result, (str, *OUTAGE_ERRORS)), result

    async def _put(
        self,
        producer: ClientProcess,
        pause: float = 0,
        delay: float | None = None,
        unique: str | None = None,
    ) -> str:
        await asyncio.sleep(pause)
        label = self.unique_name("job")
        self._ledger.announce(label, delay, unique)
        start_revision = self.revision
        value = label.ljust(self._choose_job_bytes())
        job_id = await self._open(producer).put(value, delay=delay, unique=unique)
        self.check_soon(self._ledger.check_put, label, job_id, start_revision)
        self._added.append(job_id)
        return job_id

    def _choose_job_bytes(self) -> int:
        """Return the size to which the next job is padded."""
        return 0

    async def _operate_forever(self) -> None:
        while True:
            await asyncio.sleep(self.rng.uniform(0, 3))
            with suppress(*OUTAGE_ERRORS):
                if self.rng.random() < 0.15:
                    await self._pause()
                elif self._added:
                    await self._cancel(self.rng.choice(self._added[-4:]))

    async def _pause(self) -> None:
        now = datetime.fromtimestamp(self.operator.engine.wall_clock.now_s(), UTC)
        pause = begin_pause(now, self.rng.uniform(0.2, 2))
        await self.operator.kv.put(f"{self.name}/.pause", encode_pause(pause))

    async def _cancel(self, job_id: str) -> None:
        start_revision = self.revision
        with self._ledger.cancelling(job_id):
            is_cancelled = await self._open(self.operator).cancel(job_id)
        self.check_soon(self._ledger.check_cancel, job_id, is_cancelled, start_revision)
        if is_cancelled:
            self._cancelled.add(job_id)

    async def _claim_one(self, client: ClientProcess) -> None:
        async with await self._open(client).claim() as job:
            self._claimants.append(client)
            try:
                await self._handle(client, job)
            finally:
                self._claimants.remove(client)

    async def _handle(self, client: ClientProcess, job: AsyncJob) -> None:
        self.check_soon(self._check_start, job, job.id in self._cancelled)
        self._served.add(client)
        await asyncio.sleep(self.rng.choice((0, 0.3, self.rng.uniform(0.2, 1.0))))
        choice = self.rng.random()
        if choice < 0.1:
            await job.release()
        elif choice < 0.3:
            self._retries[job.id] += 1
            await job.retry(self.rng.choice((0, None)))
        elif choice < 0.6 and client not in self._claimants:
            await self._finish(job)
        else:
            await self._acknowledge(job)

    async def _finish(self, job: AsyncJob) -> None:
        """Leave the acknowledgement to the worker."""
        self._ledger.finished_claims.add((job.id, job.token))

    async def _acknowledge(self, job: AsyncJob) -> None:
        # The second call finds out what became of the first, if the cluster is back by then.
        for _ in range(2):
            try:
                await job.ack(Do.put(RESULTS + job.id, str(job.token)))
                self._outcomes[job.id, job.token] = True
            except LeaseLost:
                self._outcomes[job.id, job.token] = False
            except Uncertain:
                await asyncio.sleep(self.ttl)
                continue
            return

    def active_clients(self) -> list[ClientProcess]:
        return self._claimants

    def _check_start(self, job: AsyncJob, was_cancelled: bool) -> None:
        assert not was_cancelled, f"{job} starts although it was cancelled"
        entry = self._ledger.find(job.id)
        assert entry.label == label_of(job.value), f"{job} has another job's value"
        assert job.token in entry.tokens, f"{job} was not claimed at its token"
        failures = self._retries[job.id] + max(entry.interruptions - 2, 0)
        assert job.attempt <= min(failures + 1, _MAX_ATTEMPTS), f"{job} after {failures} failures"

    def check_safety(self) -> None:
        self._ledger.update()
        while self._outcomes:
            (job_id, token), outcome = self._outcomes.popitem()
            is_booked = self._ledger.find(job_id).booked_token == token
            assert outcome == is_booked, f"`ack` told claim {token} the wrong outcome"

    def check_liveness(self) -> None:
        entries = [self._ledger.find(job_id) for job_id in self._added]
        self._served.clear()
        self.expect(lambda: all(entry.end_revision for entry in entries), "every job is finished")
        self.expect(lambda: self._served.issuperset(self.clients), "every client has had a job")

    def check_after_cancellation(self) -> None:
        queue = self._open(self.operator)
        while job := self.operator.run(queue.claim(timeout=0)):
            assert job.attempt <= 1 + ("-u" in job.id), f"{job} has lost an attempt"
            self.operator.run(self._acknowledge(job))
        self.check_safety()
        assert not self.stored(f"{self.name}/"), "keys are left in the drained queue"


class WorkQueueAtLimitsWorkload(WorkQueueWorkload):
    """The same application, with the longest name and with jobs of up to the largest size."""

    name = LONGEST_NAME

    def __init__(self, world: World, ttl: float) -> None:
        super().__init__(world, ttl)
        sizes = [0, 0, 0, MAX_TXN_READ_BYTES - 1, MAX_TXN_READ_BYTES, DEFAULT_VALUE_BYTES]
        self.rng.shuffle(sizes)
        self._sizes = cycle(sizes)

    def _choose_job_bytes(self) -> int:
        return next(self._sizes)
