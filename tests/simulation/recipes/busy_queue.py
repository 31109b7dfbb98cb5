"""Scenarios for the work queue's shortcuts: batched claims, races without a lock, two writes.

Each takes a seed, so that the mutation tests can run it too.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from dkv._limits import DEFAULT_VALUE_BYTES, KIB, MAX_TXN_LIST_LENGTH, MS, SECOND
from dkv.client import Do, LeaseLost, Uncertain
from dkv.recipes import AsyncJob, AsyncWorkQueue
from dkv_actors.core.kv.retention import StorageLimits
from tests.simulation.recipes.work_queue import LONGEST_NAME
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import World

_SLOW_LINK_BYTES_PER_S = 1_250_000


class _Scene:
    """A node, a queue, and the processes that use it.

    Attributes:
        started: The jobs that `record` has received, in order.
    """

    def __init__(self, world: World, stack: ExitStack, name: str) -> None:
        self.world = world
        self.started: list[AsyncJob] = []
        self._stack = stack
        self._name = name
        self.operator = self.start_process("operator")
        self.queue = self.open_queue(self.operator)

    def start_process(self, name: str) -> ClientProcess:
        return self._stack.enter_context(ClientProcess(self.world, name))

    def open_queue(self, process: ClientProcess, ttl: float = 10) -> AsyncWorkQueue:
        return AsyncWorkQueue(process.kv, self._name, ttl=ttl)

    def add_jobs(self, count: int, size: int = 0) -> None:
        """Add jobs whose values are their numbers, padded to `size` bytes."""
        puts = [self.queue.put_operation(str(number).ljust(size)) for number in range(count)]
        for start in range(0, count, MAX_TXN_LIST_LENGTH):
            self.operator.run(self.operator.kv.txn(then=puts[start : start + MAX_TXN_LIST_LENGTH]))

    async def record(self, job: AsyncJob) -> None:
        self.started.append(job)

    def start_worker(
        self,
        process: ClientProcess,
        concurrency: int,
        handler: Callable[[AsyncJob], Awaitable[None]] | None = None,
        ttl: float = 10,
    ) -> None:
        queue = self.open_queue(process, ttl)
        process.start(queue.worker(handler or self.record, concurrency=concurrency).start())

    def mark_suspects(self, positions: slice) -> None:
        """Mark some jobs as interrupted twice."""
        kv = self.operator.kv
        for job in self.operator.run(kv.page("q/.jobs/", keys_only=True)).items[positions]:
            self.operator.run(kv.put(job.key.replace(b".jobs", b".attempts"), "+000"))

    def count(self, prefix: str) -> int:
        return self.operator.run(self.operator.kv.count(f"{self._name}/{prefix}"))

    def wait_until_drained(self, job_count: int, within_us: int = 30 * SECOND) -> None:
        """Check that every job is delivered once, and at its first attempt."""
        self.world.run_until(lambda: len(self.started) >= job_count, within_us)
        self.world.run(SECOND)
        assert self.count(".jobs/") == self.count(".claims/") == self.count(".attempts/") == 0
        assert [job.attempt for job in self.started] == [1] * job_count

    @property
    def numbers(self) -> list[int]:
        return [int(job.value) for job in self.started]


@contextmanager
def _create_scene(seed: int, name: str = "q", quota: int = 0) -> Iterator[_Scene]:
    world = World(seed, names=["n1"], traced=False)
    if quota:
        node = world.nodes["n1"]
        node.spec = update_spec(node.spec, policy=StorageLimits(quota=quota))
    world.serve()
    with ExitStack() as stack:
        yield _Scene(world, stack, name)


def _count_requests(process: ClientProcess, counts: Counter[str]) -> None:
    """Count a process's operations by name, and all its messages as "message"."""
    engine = process.engine
    begin, send = engine.begin, engine.send
    engine.begin = lambda call: (counts.update([call.name]), begin(call))[1]
    engine.send = lambda *args: (counts.update(["message"]), send(*args))[1]


def _before_claim(process: ClientProcess, action: Callable[[], Awaitable[object]]) -> None:
    """Run `action` once, after the process has read a job and before it claims it."""
    txn = process.kv.txn

    async def late_txn(when: Any = (), *args: Any, **options: Any) -> Any:
        if when:
            process.kv.txn = txn
            await action()
        return await txn(when, *args, **options)

    process.kv.txn = late_txn


def check_job_takes_two_writes(seed: int) -> None:
    with _create_scene(seed) as scene:
        scene.add_jobs(10)
        process = scene.start_process("worker")
        requests: Counter[str] = Counter()
        _count_requests(process, requests)

        async def drain() -> None:
            while job := await scene.open_queue(process).claim(timeout=0):
                await job.ack()

        process.run(drain())
        leases, _token = scene.world.call("n1", "leases").result
        assert not leases
        scene.world.run(20 * SECOND)
        lease_requests = [name for name in requests if name.startswith("lease")]
        assert (requests["txn"], lease_requests) == (20, [])


def check_worker_fills_its_slots_at_once(seed: int) -> None:
    """It also holds no job without a slot, stays in order, and gives each job its own token."""
    with _create_scene(seed) as scene:
        scene.add_jobs(100)
        process = scene.start_process("worker")
        requests: Counter[str] = Counter()
        _count_requests(process, requests)
        finish = asyncio.Semaphore(0)

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            await finish.acquire()

        scene.start_worker(process, 40, handle)
        scene.world.run(SECOND)
        assert requests["message"] < 10
        for finished in (0, 1, 7):
            for _ in range(finished):
                process.loop.call_soon(finish.release)
            scene.world.run(SECOND)
            assert scene.count(".claims/") == 40
        assert scene.numbers == list(range(48))
        tokens = [job.token for job in scene.started]
        assert tokens == sorted(set(tokens))


def check_competing_workers_share_the_jobs(seed: int) -> None:
    """They take no lock, waste few writes, and pass over no job for long."""
    with _create_scene(seed) as scene:
        scene.add_jobs(600)
        requests: Counter[str] = Counter()
        for number in range(16):
            process = scene.start_process(f"worker-{number}")
            _count_requests(process, requests)
            scene.start_worker(process, 1)
        scene.world.run_until(lambda: len(scene.started) >= 300)
        assert requests["txn"] < 4 * 300
        assert not any(b"/.workers" in version.key for version in scene.world.all_versions.values())
        # Every worker's next claim takes the oldest job, unless another has taken it.
        started = set()
        for count, number in enumerate(scene.numbers, 1):
            started.add(number)
            assert started.issuperset(range(count // 32))


def check_remaining_worker_is_in_order(seed: int) -> None:
    with _create_scene(seed) as scene:
        scene.add_jobs(200)
        processes = [scene.start_process(f"worker-{number}") for number in range(8)]
        queues = [scene.open_queue(process) for process in processes]

        async def take(queue: AsyncWorkQueue, count: int) -> None:
            for _ in range(count):
                async with await queue.claim() as job:
                    await scene.record(job)

        tasks = [
            process.start(take(queue, 10)) for process, queue in zip(processes, queues, strict=True)
        ]
        scene.world.run_until(lambda: all(task.done() for task in tasks))
        assert scene.numbers != sorted(scene.numbers), "the workers have not competed"
        left = sorted(set(range(200)) - set(scene.numbers))
        last = max(range(8), key=lambda index: queues[index]._claimer._spread)
        scene.started.clear()
        processes[last].run(take(queues[last], 20))
        assert scene.numbers == left[:20]


def check_one_crash_does_not_pause_the_queue(seed: int) -> None:
    """The other worker keeps its slots busy, also with the jobs of the dead one."""
    with _create_scene(seed) as scene:
        scene.add_jobs(100)

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            await asyncio.sleep(2)

        with ClientProcess(scene.world, "victim") as victim:
            scene.start_worker(victim, 10, lambda _job: asyncio.sleep(60), ttl=2)
            scene.world.run(SECOND)
        scene.start_worker(scene.start_process("survivor"), 10, handle)
        scene.world.run(9 * SECOND)
        assert sorted(scene.numbers) == list(range(50))
        assert [job.attempt for job in scene.started if job.interrupted] == [1] * 10


def check_crashes_count_from_the_third(seed: int) -> None:
    """Releases in between change nothing, and neither does a full store."""
    with _create_scene(seed, quota=KIB) as scene:
        scene.add_jobs(1, size=2 * KIB)
        run = scene.operator.run
        attempts = []
        for _ in range(5):
            run(run(scene.queue.claim()).release())
            job = run(scene.queue.claim())
            attempts.append(job.attempt)
            run(job._claim.revoke())
        assert attempts == [1, 1, 1, 2, 3]


def check_suspect_is_claimed_alone(seed: int) -> None:
    with _create_scene(seed) as scene:
        scene.add_jobs(6)
        kv = scene.operator.kv
        scene.mark_suspects(slice(2, 4))
        claim_counts = []

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            claim_counts.append(await kv.count("q/.claims/"))
            await asyncio.sleep(0.1)

        scene.start_worker(scene.operator, 6, handle)
        scene.wait_until_drained(6)
        assert (scene.numbers, claim_counts[2:4]) == (list(range(6)), [1, 1])


def check_claim_notices_an_interruption_since_its_read(seed: int) -> None:
    with _create_scene(seed) as scene:
        scene.add_jobs(1)

        async def interrupt() -> None:
            await (await scene.queue.claim())._claim.revoke()

        _before_claim(scene.operator, interrupt)
        assert scene.operator.run(scene.queue.claim()).interrupted


def check_claim_notices_an_acknowledgement_since_its_read(seed: int) -> None:
    with _create_scene(seed) as scene:
        scene.add_jobs(1)

        async def finish() -> None:
            await (await scene.queue.claim()).ack()

        _before_claim(scene.operator, finish)
        assert scene.operator.run(scene.queue.claim(timeout=0)) is None


def check_claim_notices_a_rival_for_a_suspect(seed: int) -> None:
    """Such a rival leaves the attempts key as it is, until it starts the attempt."""
    with _create_scene(seed) as scene:
        kv = scene.operator.kv
        job_id = scene.operator.run(scene.queue.put("job"))
        scene.operator.run(kv.put(f"q/.attempts/{job_id}", "+000"))
        _before_claim(scene.operator, lambda: kv.put(f"q/.claims/{job_id}", "rival", ttl=60))
        assert scene.operator.run(scene.queue.claim(timeout=0)) is None


def check_uncertain_claims_interrupt_no_job(seed: int) -> None:
    """The claims are applied, but an outage follows instead of their response."""
    with _create_scene(seed) as scene:
        scene.add_jobs(8)
        process = scene.start_process("worker")
        process.run(process.kv.put("open a session", ""))

        async def lose_replies() -> None:
            process.engine.reply_loss = 1.0

        _before_claim(process, lose_replies)
        scene.start_worker(process, 8)
        scene.world.run(SECOND)
        scene.world.kill("n1")
        process.engine.reply_loss = 0.0
        scene.world.run(15 * SECOND)
        scene.world.start("n1")
        scene.wait_until_drained(8)
        assert not any(job.interrupted for job in scene.started)


def check_own_acknowledgement_is_no_loss(seed: int) -> None:
    """The response is lost, and a renewal finds the lease gone before the retry succeeds."""
    with _create_scene(seed) as scene:
        scene.add_jobs(1)
        process = scene.operator
        job = process.run(scene.queue.claim())
        txn = process.kv.txn

        async def slow_txn(*args: Any, **options: Any) -> Any:
            outcome = await txn(*args, **options)
            await asyncio.sleep(4)
            return outcome

        process.kv.txn = slow_txn
        process.run(job.ack())
        scene.world.run(20 * SECOND)
        assert not job.lost.is_set()


def check_expiry_is_no_acknowledgement(seed: int) -> None:
    with _create_scene(seed) as scene:
        scene.add_jobs(1)
        process = scene.start_process("worker")
        job = process.run(scene.open_queue(process).claim())
        process.partition()
        ack = process.start(job.ack(Do.put("result", "")))
        scene.world.run_until(ack.done)
        assert isinstance(ack.exception(), Uncertain)
        scene.operator.run(scene.operator.run(scene.queue.claim()).ack())
        process.heal()
        ack = process.start(job.ack())
        scene.world.run_until(ack.done)
        assert isinstance(ack.exception(), LeaseLost)


def check_large_jobs_cross_a_slow_link(seed: int) -> None:
    """Together they take longer than the TTL, and far more than a transaction may read."""
    with _create_scene(seed) as scene:
        sizes = [1, *[DEFAULT_VALUE_BYTES] * 8, 1, 600 * KIB, 600 * KIB, 600 * KIB, 1]
        for size in sizes:
            scene.operator.run(scene.queue.put(bytes(size)))
        process = scene.start_process("worker")
        process.engine.limit_link(_SLOW_LINK_BYTES_PER_S)
        scene.start_worker(process, len(sizes))
        scene.wait_until_drained(len(sizes))
        assert [len(job.value) for job in scene.started if not job.interrupted] == sizes


def check_batch_shrinks_after_a_timeout(seed: int) -> None:
    """Reading a full batch takes longer than the client's timeout."""
    with _create_scene(seed) as scene:
        scene.add_jobs(60, size=20 * KIB)
        process = scene.start_process("worker")
        process.engine.limit_link(_SLOW_LINK_BYTES_PER_S // 10)
        scene.start_worker(process, 60)
        scene.wait_until_drained(60, within_us=60 * SECOND)


def check_batch_lets_renewals_through(seed: int) -> None:
    """Reading a full batch takes longer than the TTL of the jobs in progress."""
    with _create_scene(seed) as scene:
        for _ in range(2):
            scene.add_jobs(60, size=20 * KIB)
        process = scene.start_process("worker")
        process.engine.limit_link(400_000)

        async def handle(job: AsyncJob) -> None:
            await asyncio.sleep(3)
            await scene.record(job)

        scene.start_worker(process, 100, handle, ttl=2)
        scene.wait_until_drained(120)
        assert process.engine.received_bytes < 2 * 120 * 20 * KIB


def check_suspects_are_not_read_repeatedly(seed: int) -> None:
    with _create_scene(seed) as scene:
        scene.add_jobs(40, size=20 * KIB)
        scene.mark_suspects(slice(40))
        process = scene.start_process("worker")
        scene.start_worker(process, 40)
        scene.wait_until_drained(40)
        assert process.engine.received_bytes < 4 * 40 * 20 * KIB


def check_exhausted_job_does_not_run_with_a_batch(seed: int) -> None:
    with _create_scene(seed) as scene:
        scene.add_jobs(2)
        scene.operator.run(scene.operator.kv.put(f"q/.jobs/{999:016x}.10-retry-id", "2"))
        scene.start_worker(scene.operator, 3)
        scene.wait_until_drained(2)
        assert scene.operator.run(scene.queue.dead_letters.count()) == 1


def check_distant_worker_blocks_no_job(seed: int) -> None:
    """Its round trip is too long for its TTL, so it can claim jobs but never run them."""
    with _create_scene(seed) as scene:
        scene.add_jobs(8)
        process = scene.start_process("distant")
        process.engine.request_us = process.engine.reply_us = 600 * MS
        scene.start_worker(process, 8, ttl=2)
        scene.world.run(15 * SECOND)
        scene.start_worker(scene.operator, 8)
        scene.world.run_until(lambda: len(scene.started) == 8)


def check_long_names_drain_at_the_quota(seed: int) -> None:
    """The quota's margin has room for only a few of these claims at a time."""
    with _create_scene(seed, LONGEST_NAME, quota=KIB) as scene:
        scene.add_jobs(MAX_TXN_LIST_LENGTH)
        scene.start_worker(scene.start_process("worker"), 200)
        scene.wait_until_drained(MAX_TXN_LIST_LENGTH)


def check_long_names_cross_a_slow_link(seed: int) -> None:
    with _create_scene(seed, LONGEST_NAME) as scene:
        scene.add_jobs(100)
        process = scene.start_process("worker")
        process.engine.limit_link(_SLOW_LINK_BYTES_PER_S)
        scene.start_worker(process, 100, ttl=2)
        scene.wait_until_drained(100)
        assert scene.numbers == list(range(100))


def check_more_slots_than_a_transaction_has_operations(seed: int) -> None:
    with _create_scene(seed) as scene:
        scene.add_jobs(300)
        scene.start_worker(scene.start_process("worker"), 300)
        scene.wait_until_drained(300)
        assert scene.numbers == list(range(300))


CHECKS = [check for name, check in globals().items() if name.startswith("check_")]
