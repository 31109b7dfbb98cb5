"""The workload for an `AsyncWorker` of several queues."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from dkv._limits import MS, SECOND
from dkv.client import Do, LeaseLost, Uncertain
from dkv.recipes import AsyncJob, AsyncWorker, AsyncWorkQueue
from tests.simulation.recipes.queue_ledger import RESULTS, QueueLedger
from tests.simulation.recipes.workload import OUTAGE_ERRORS, Workload, started
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

_NAMES = ("a", "b", "c")
_MAX_SLOTS = 2
# A watch notices a lost response after up to 25 seconds.
_SETTLING_US = 30 * SECOND


@dataclass
class _Worker:
    """A client's worker, its queues in order of priority, and its handlers' jobs."""

    recipe: AsyncWorker
    names: list[str]
    jobs: list[AsyncJob] = field(default_factory=list)


class SeveralQueuesWorkload(Workload):
    """Each client serves three queues in its own order, with a number of slots that changes.

    Jobs fail, crash and hang. The operator asks for further runs, cancels running jobs, and pauses
    single queues. Each queue has a `QueueLedger`.
    """

    def __init__(self, world: World, ttl: float) -> None:
        super().__init__(world, ttl)
        self._ledgers = {name: QueueLedger(world, name) for name in _NAMES}
        self._workers: dict[ClientProcess, _Worker] = {}
        self._priorities: dict[str, list[str]] = {}  # By the value of the client's claims.
        self._working: list[tuple[ClientProcess, AsyncJob]] = []
        self._hung: list[AsyncJob] = []
        # The operator then adds nothing, so that the queues drain.
        self._is_calm = False
        self._holds_jobs = False

    def start(self) -> None:
        super().start()
        self.spawn(self.operator, self._produce_forever())
        self.spawn(self.operator, self._operate_forever())

    async def use(self, client: ClientProcess) -> None:
        recipe = self._create_worker(client, self.rng.sample(_NAMES, len(_NAMES)))
        async with started(recipe):
            while True:
                await asyncio.sleep(self.rng.uniform(0, 2))
                slots = self.rng.choice((0, 1, _MAX_SLOTS, _MAX_SLOTS))
                recipe._set_concurrency(_MAX_SLOTS if self._is_calm else slots)

    async def use_briefly(self, client: ClientProcess) -> None:
        async def fail_once(job: AsyncJob) -> None:
            self.check_soon(self._check_start, job)
            await self._put("b", "name", again=True)
            await job.fail()

        queues = [self._open(client, name) for name in "ab"]
        self.spawn(self.operator, self._put("b", "name", pause=0.05))
        async with AsyncWorker(queues, fail_once, shutdown_timeout=0):
            await asyncio.sleep(0.065)

    def _open(self, client: ClientProcess, name: str) -> AsyncWorkQueue:
        return AsyncWorkQueue(client.kv, name, ttl=self.ttl, max_attempts=2, retry_delay=1)

    def _create_worker(self, client: ClientProcess, names: list[str]) -> AsyncWorker:
        queues = [self._open(client, name) for name in names]
        recipe = AsyncWorker(queues, partial(self._handle, client), concurrency=_MAX_SLOTS)
        self._workers[client] = _Worker(recipe, names)
        self._priorities[client.kv._driver.describe_holder()] = names
        return recipe

    # -- the operator ------------------------------------------------------------------------------
    async def _produce_forever(self) -> None:
        rng = self.rng
        while True:
            await asyncio.sleep(rng.uniform(0, 1))
            puts = [
                self._put(
                    rng.choice(_NAMES),
                    rng.choice((None, "x", "x", "y")),
                    again=rng.random() < 0.8,
                    delay=rng.choice((None, None, None, rng.uniform(0, 2))),
                )
                for _ in range(0 if self._is_calm else rng.choice((1, 2, 6)))
            ]
            for result in await asyncio.gather(*puts, return_exceptions=True):
                assert result is None or isinstance(result, OUTAGE_ERRORS), result

    async def _put(
        self,
        name: str,
        unique: str | None = None,
        *,
        again: bool = False,
        delay: float | None = None,
        pause: float = 0,
    ) -> None:
        await asyncio.sleep(pause)
        label = self.unique_name("job")
        again &= unique is not None
        ledger = self._ledgers[name]
        ledger.announce(label, delay, unique)
        start_revision = self.revision
        queue = self._open(self.operator, name)
        job_id = await queue.put(label, delay=delay, unique=unique, again=again)
        self.check_soon(ledger.check_put, label, job_id, start_revision, again)

    async def _operate_forever(self) -> None:
        rng = self.rng
        while True:
            await asyncio.sleep(rng.uniform(0, 1))
            queue = self._open(self.operator, rng.choice(_NAMES))
            with suppress(*OUTAGE_ERRORS):
                if self._hung:
                    await self._cancel(self._hung[0])
                    del self._hung[0]
                elif self._is_calm or rng.random() < 0.6:
                    await self.operator.kv.delete(f"{queue.name}/.pause")
                elif self._working and rng.random() < 0.6:
                    await self._cancel(rng.choice(self._working)[1])
                else:
                    await queue.pause(allow_missing=True)

    async def _cancel(self, job: AsyncJob) -> None:
        ledger = self._ledgers[job.queue]
        start_revision = self.revision
        with ledger.cancelling(job.id, running=True):
            is_cancelled = await self._open(self.operator, job.queue).cancel(job.id, running=True)
        self.check_soon(ledger.check_cancel, job.id, is_cancelled, start_revision)
        self.check_soon(self._check_end, job)

    # -- the handler -------------------------------------------------------------------------------
    async def _handle(self, client: ClientProcess, job: AsyncJob) -> None:
        self.check_soon(self._check_start, job)
        job._claim.observe_loss(
            lambda: self.check_soon(self._check_loss, job, job._claim.lease.remaining)
        )
        jobs = self._workers[client].jobs
        jobs.append(job)
        try:
            await self._work(client, job)
            await self._end(client, job)
        finally:
            jobs.remove(job)

    async def _work(self, client: ClientProcess, job: AsyncJob) -> None:
        rng = self.rng
        self._working.append((client, job))
        try:
            if rng.random() < 0.05 and not self._is_calm:
                self._hung.append(job)
                await asyncio.Event().wait()
            await asyncio.sleep(rng.choice((0, 0.3, 0.3, rng.uniform(0, 3))))
            while self._holds_jobs:
                await asyncio.sleep(0.1)
        finally:
            with suppress(ValueError):
                self._working.remove((client, job))

    async def _end(self, client: ClientProcess, job: AsyncJob) -> None:
        ledger = self._ledgers[job.queue]
        choice = self.rng.random()
        if choice < 0.1:
            ledger.failed_claims.add((job.id, job.token))
            await job.fail()
        elif choice < 0.25:
            await job.retry(self.rng.choice((0, None)))
        elif choice < 0.3 or (job.interrupted and choice < 0.7):
            await job._claim.revoke()
        elif choice < 0.5:
            operations = [Do.put(RESULTS + job.id, str(job.token))]
            if choice < 0.36 and (unique := ledger.find(job.id).unique):
                label = self.unique_name("successor")
                ledger.announce(label, None, unique)
                queue = self._open(client, job.queue)
                operations.append(queue.put_operation(label, unique=unique, again=True))
            with suppress(LeaseLost, Uncertain):
                await job.ack(*operations)
        else:
            ledger.finished_claims.add((job.id, job.token))

    def active_clients(self) -> list[ClientProcess]:
        return [client for client, _job in self._working]

    def kill_client(self, client: ClientProcess) -> None:
        super().kill_client(client)
        self._working = [each for each in self._working if each[0] is not client]

    # -- checks ------------------------------------------------------------------------------------
    def _check_start(self, job: AsyncJob) -> None:
        ledger = self._ledgers[job.queue]
        entry = ledger.find(job.id)
        assert job.token in entry.tokens, f"{job} was not claimed at its token"
        assert not entry.is_doomed, f"{job} runs after `fail`"
        entry.run_token = max(entry.run_token, job.token)
        rivals = [
            other
            for _client, other in self._working
            if other.queue == job.queue and other.remaining and other is not job
            if entry.unique and ledger.find(other.id).unique == entry.unique
            if not ledger.find(other.id).is_cancelled and not entry.is_cancelled
        ]
        assert not (rivals and job.remaining), f"{job} overlaps {rivals}"

    def _check_end(self, job: AsyncJob) -> None:
        assert self._ledgers[job.queue].find(job.id).end_revision, f"`cancel` has missed {job}"

    def _check_loss(self, job: AsyncJob, lease_remaining: float) -> None:
        is_cancelled = self._ledgers[job.queue].find(job.id).is_cancelled
        assert is_cancelled or not lease_remaining, f"{job} was not lost"

    def check_safety(self) -> None:
        for ledger in self._ledgers.values():
            ledger.update()
        for name, ledger in self._ledgers.items():
            while ledger.takes:
                revision, holder = ledger.takes.pop()
                names = self._priorities.get(holder, [name])
                for earlier in names[: names.index(name)]:
                    offer = self._ledgers[earlier].offers.get(revision)
                    assert not offer, f"{holder} has preferred queue {name} to {offer} of {earlier}"

    def check_liveness(self) -> None:
        """Drain the queues. Then each new job must start at once, until all slots are full."""
        self._is_calm = True
        self.expect(self._is_idle, "every job is finished, and every handler has ended")
        self.world.run(_SETTLING_US)
        self.expect(self._is_idle, "the last puts are finished")
        self._holds_jobs = True
        for count in range(1, _MAX_SLOTS * len(self.clients) + 1):
            self.operator.run(self._put(self.rng.choice(_NAMES)))
            self.world.run(500 * MS)
            assert len(self._working) == count, "a job waits although a slot is free"
        for name in _NAMES:
            self.operator.run(self._put(name))
        self.world.run(500 * MS)
        leased = [key.key for key in self.stored("") if key.lease]
        leased = [key for key in leased if b"/.serving/" not in key]
        assert len(leased) == len(self._working), f"full workers hold {leased}"
        self._is_calm = self._holds_jobs = False

    def _is_idle(self) -> bool:
        return (
            all(ledger.is_drained for ledger in self._ledgers.values())
            and not any(self._workers[client].jobs for client in self.clients)
            and not any(self.stored(f"{name}/.pause") for name in _NAMES)
        )

    def check_after_cancellation(self) -> None:
        queue = self._open(self.operator, "b")
        while job := self.operator.run(queue.claim(timeout=0)):
            self._check_start(job)
            self.operator.run(job.ack(Do.put(RESULTS + job.id, str(job.token))))
        self.check_safety()
        assert not self.stored("a/.") + self.stored("b/."), "keys are left in the drained queues"
