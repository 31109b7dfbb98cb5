"""The workload for `AsyncWorkQueue`."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import cycle

from dkv._errors import LeaseLost, Uncertain
from dkv._limits import DEFAULT_VALUE_BYTES
from dkv.client import Do
from dkv.recipes import AsyncJob, AsyncWorkQueue
from dkv_actors.core.limits import MAX_TXN_READ_BYTES
from tests.simulation.recipes.workload import OUTAGE_ERRORS, Workload, started
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

# The name of its dead-letter queue has the documented maximum of 4,000 bytes.
LONGEST_NAME = "q" * (4_000 - len("/dead-letters"))
_MAX_ATTEMPTS = 2
# Each acknowledgement stores its claim's token here, under the job's label.
_RESULTS = "results/"


def _label(value: bytes) -> str:
    """Return the unique text at the start of a job's value, without the padding."""
    return value[:32].decode().rstrip()


class WorkQueueWorkload(Workload):
    """The operator adds jobs. Clients claim them directly, or run a worker for a while."""

    name = "emails"

    def __init__(self, world: World, ttl: float) -> None:
        super().__init__(world, ttl)
        self._jobs = f"{self.name}/.jobs/"
        self._claims = f"{self.name}/.claims/"
        self._dead_letters = f"{self.name}/dead-letters/.jobs/"
        self._added: set[str] = set()
        self._claimants: list[ClientProcess] = []
        self._served: set[ClientProcess] = set()
        # What `ack` has told each claim, by token: whether it has acknowledged the job.
        self._outcomes: dict[int, bool] = {}
        self._retries: Counter[str] = Counter()
        self._checked_revision = 0

    def start(self) -> None:
        super().start()
        self.spawn(self.operator, self._produce_forever())

    async def use(self, client: ClientProcess) -> None:
        if self.rng.random() < 0.7:
            await self._claim_one(client)
            return
        async with started(self._open(client).worker(partial(self._handle, client), concurrency=3)):
            await asyncio.sleep(2)

    async def use_briefly(self, client: ClientProcess) -> None:
        queue = self._open(client)
        self.spawn(self.operator, self._produce(delay=0.05))
        async with await queue.claim() as job:
            await job.retry(0)
        # This marks the job as a suspect, with fewer cancellation points than two more claims.
        await client.kv.put(f"{self.name}/.attempts/{job.token:016x}.1-retry-{job.id}", "+000")
        async with await queue.claim() as job:
            await self._acknowledge(job)
        await self._produce(delay=0, producer=client, count=2)
        async with queue.worker(self._acknowledge, concurrency=2):
            await asyncio.sleep(0.05)

    def _open(self, client: ClientProcess) -> AsyncWorkQueue:
        return AsyncWorkQueue(
            client.kv, self.name, ttl=self.ttl, max_attempts=_MAX_ATTEMPTS, retry_delay=2
        )

    async def _produce_forever(self) -> None:
        while True:
            with suppress(*OUTAGE_ERRORS):
                # A burst makes workers race, and claim in batches.
                count = self.rng.choice((1, 1, 4))
                await self._produce(delay=self.rng.uniform(0, 1.5) * count, count=count)

    async def _produce(
        self, delay: float, producer: ClientProcess | None = None, count: int = 1
    ) -> None:
        await asyncio.sleep(delay)
        queue = self._open(producer or self.operator)

        async def put(label: str) -> None:
            await queue.put(label.ljust(self._choose_job_bytes()))
            self._added.add(label)

        await asyncio.gather(*[put(self.unique_name("job")) for _ in range(count)])

    def _choose_job_bytes(self) -> int:
        """Return the size to which the next job is padded."""
        return 0

    async def _claim_one(self, client: ClientProcess) -> None:
        start_revision = self.revision
        async with await self._open(client).claim() as job:
            self._check_order(start_revision, job)
            self._claimants.append(client)
            try:
                await self._handle(client, job)
            finally:
                self._claimants.remove(client)

    async def _handle(self, client: ClientProcess, job: AsyncJob) -> None:
        self.check_soon(self._check_exclusive, job)
        self.check_soon(self._check_attempt, job)
        self._served.add(client)
        await asyncio.sleep(self.rng.uniform(0.2, 1.0))
        choice = self.rng.random()
        if choice < 0.1:
            await job.release()
        elif choice < 0.25:
            self._retries[job.id] += 1
            await job.retry()
        else:
            await self._acknowledge(job)

    async def _acknowledge(self, job: AsyncJob) -> None:
        # The second call finds out what became of the first, if the cluster is back by then.
        for _ in range(2):
            try:
                await job.ack(Do.put(_RESULTS + _label(job.value), str(job.token)))
                self._outcomes[job.token] = True
            except LeaseLost:
                self._outcomes[job.token] = False
            except Uncertain:
                await asyncio.sleep(self.ttl)
                continue
            return

    def active_clients(self) -> list[ClientProcess]:
        return self._claimants

    def _check_exclusive(self, job: AsyncJob) -> None:
        for claim in self.stored(self._claims, job.token - 1):
            assert not claim.key.endswith(job.id.encode()), f"{job} was already claimed"

    def _check_attempt(self, job: AsyncJob) -> None:
        leases = self._claim_leases(job)
        # A release or a retry deletes the claim's key. Otherwise the end of its lease does.
        interruptions = sum(
            change.value is None and change.lease in leases for change in self.history(self._claims)
        )
        failures = self._retries[job.id] + max(interruptions - 2, 0)
        assert job.attempt <= min(failures + 1, _MAX_ATTEMPTS), f"{job} after {failures} failures"

    def _claim_leases(self, job: AsyncJob) -> set[int]:
        """Return the leases with which clients have claimed a job."""
        return {
            claim.lease
            for claim in self.history(self._claims)
            if claim.key.endswith(job.id.encode()) and (claim.value or b"").startswith(b"client")
        }

    def _check_order(self, start_revision: int, job: AsyncJob) -> None:
        """Check that no job ahead was available during all of `claim`, unless it lost a race."""
        claims = [claim for claim in self.history(self._claims) if claim.revision <= job.token]
        (own,) = [claim for claim in claims if claim.revision == job.token]
        ahead = [claim for claim in claims if claim.key < own.key]
        if any(claim.revision > start_revision and claim.value for claim in ahead):
            return
        taken = {claim.key for claim in self.stored(self._claims, start_revision)}
        for other in self.stored(self._jobs, start_revision):
            key = self._claims.encode() + other.key.removeprefix(self._jobs.encode())
            assert key >= own.key or key in taken, f"{job} overtook {other.key!r}"

    def _finished(self) -> set[str]:
        done = {result.key.decode().removeprefix(_RESULTS) for result in self.history(_RESULTS)}
        dead = {_label(job.value) for job in self.stored(self._dead_letters)}
        assert done.isdisjoint(dead), "an acknowledged job is a dead letter"
        return done | dead

    def check_safety(self) -> None:
        if self.revision == self._checked_revision:
            return
        queued = {_label(job.value) for job in self.stored(self._jobs)}
        lost = self._added - queued - self._finished()
        assert not lost, f"jobs are lost: {lost}"
        self._check_acknowledgements()
        self._checked_revision = self.revision

    def _check_acknowledgements(self) -> None:
        results = {int(result.value): result for result in self.history(_RESULTS)}
        for token, result in results.items():
            if result.revision > self._checked_revision:
                assert self.is_held(token, result.revision - 1), f"stale claim {token} acknowledged"
                assert result.version == 1, f"{result.key!r} was acknowledged twice"
        for token, outcome in self._outcomes.items():
            assert outcome == (token in results), f"`ack` told claim {token} the wrong outcome"

    def check_liveness(self) -> None:
        added = set(self._added)
        self._served.clear()
        self.expect(lambda: added <= self._finished(), "every job is finished")
        self.expect(lambda: self._served.issuperset(self.clients), "every client has had a job")

    def check_after_cancellation(self) -> None:
        queue = self._open(self.operator)
        while job := self.operator.run(queue.claim(timeout=0)):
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
