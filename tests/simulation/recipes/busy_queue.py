"""Scenarios for busy workers: batches, exchanges, crashes, slow links and limits.

Each takes a seed, so that the mutation tests can run it too.
"""

import asyncio
from collections import Counter

from dkv._limits import DEFAULT_VALUE_BYTES, KIB, MAX_TXN_KEYS, MAX_TXN_LIST_LENGTH, MS, SECOND
from dkv.client import Do
from dkv.recipes import AsyncJob
from tests.simulation.recipes.queue_scene import (
    QueueScene,
    count_requests,
    create_scene,
    fail,
    hang,
)
from tests.simulation.recipes.work_queue import LONGEST_NAME
from tests.support.simulator.client_process import ClientProcess

_SLOW_LINK_BYTES_PER_S = 1_250_000


def check_claimed_job_takes_two_writes(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.add_jobs(10)
        process = scene.start_process("worker")
        requests = count_requests(process)

        async def drain() -> None:
            while job := await scene.open_queue(process).claim(timeout=0):
                await job.ack()

        process.run(drain())
        assert not scene.lease_count
        scene.world.run(20 * SECOND)
        lease_requests = [name for name in requests if name.startswith("lease")]
        assert (requests["txn"], lease_requests) == (2 * 10 + 1, [])


def check_worker_needs_one_write_per_job(seed: int) -> None:
    """A job then has four versions, and its claim no lease of its own."""
    with create_scene(seed) as scene:
        scene.add_jobs(50)
        revision = scene.revision
        process = scene.start_process("worker")
        requests = count_requests(process)
        scene.start_worker(process)
        scene.wait_until_drained(50)
        changes = [change for change in scene.history() if b"/.idle/" not in change.key]
        assert changes[-1].revision - revision == 50 + 1
        assert len(changes) == 4 * 50
        assert len({change.lease for change in changes if change.lease}) == 1
        assert requests["message"] < 50 + 15


def check_finished_jobs_share_a_write(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.add_jobs(320)
        revision = scene.revision
        scene.start_worker(scene.start_process("worker"), 32)
        scene.wait_until_drained(320)
        assert scene.revision - revision < 40


def check_worker_holds_no_more_jobs_than_its_concurrency(seed: int) -> None:
    """That is so at each revision, however its jobs end."""
    with create_scene(seed, retry_delay=0, max_attempts=None) as scene:
        scene.add_jobs(60)
        rng = scene.world.rng

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            await asyncio.sleep(rng.choice((0, 0, 0.001, 0.02)))
            if rng.random() < 0.4:
                await rng.choice((job.ack, job.retry, job.release))()

        scene.start_worker(scene.start_process("worker"), 5, handle)
        scene.world.run(5 * SECOND)
        assert scene.run(scene.queue.count()) == 0
        held = set()
        counts = {}
        for change in scene.history(".claims/"):
            (held.add if change.lease else held.discard)(change.key)
            counts[change.revision] = len(held)
        assert max(counts.values()) == 5


def check_worker_fills_its_slots_at_once(seed: int) -> None:
    """It also holds no job without a slot, and stays in order."""
    with create_scene(seed) as scene:
        scene.add_jobs(100)
        process = scene.start_process("worker")
        requests = count_requests(process)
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
        assert tokens == sorted(tokens)


def check_competing_workers_share_the_jobs(seed: int) -> None:
    """They take no lock, waste no write, and get the jobs in order."""
    with create_scene(seed) as scene:
        scene.add_jobs(400)
        requests: Counter[str] = Counter()
        for number in range(16):
            process = scene.start_process(f"worker-{number}")
            count_requests(process, requests)
            scene.start_worker(process)
        scene.wait_for_starts(300)
        assert requests["txn"] <= 300 + 2 * 16
        assert not scene.history(".idle")
        numbers = [int(job.value) for job in sorted(scene.started, key=lambda job: job.token)]
        assert numbers == sorted(set(numbers))


def check_stale_claim_spoils_no_exchange(seed: int) -> None:
    """Another worker has one of the jobs by now, and the others are acknowledged anyway."""
    with create_scene(seed) as scene:
        scene.add_jobs(6)
        finish = asyncio.Event()
        process = scene.start_process("worker")
        scene.start_worker(process, 6, lambda _job: finish.wait())
        scene.world.run(SECOND)
        scene.run(scene.kv.put(scene.history(".claims/")[1].key, ""))
        job = scene.claim()
        process.loop.call_soon(finish.set)
        scene.world.run(SECOND)
        assert scene.run(scene.queue.count()) == 1
        scene.run(job.ack())


def check_closing_worker_takes_no_successor(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.add_jobs(4)
        process = scene.start_process("worker")
        worker = scene.start_worker(process, 2, lambda _job: asyncio.sleep(2))
        scene.world.run(SECOND)
        process.run(worker.close())
        scene.world.run(100 * MS)
        assert (len(scene.history(".claims/")), scene.lease_count) == (4, 0)
        assert scene.drain() == ["2", "3"]


def check_one_crash_does_not_pause_the_queue(seed: int) -> None:
    """The other worker keeps its slots busy, also with the jobs of the dead one."""
    with create_scene(seed) as scene:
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
    with create_scene(seed) as scene:
        scene.add_jobs(1, size=2 * KIB)
        scene.reach_quota()
        run = scene.run
        attempts = []
        for _ in range(5):
            run(run(scene.queue.claim()).release())
            job = run(scene.queue.claim())
            attempts.append(job.attempt)
            run(job._claim.revoke())
        assert attempts == [1, 1, 1, 2, 3]


def check_suspect_runs_alone_within_its_batch(seed: int) -> None:
    """It waits for the jobs ahead of it, and those behind it are released."""
    with create_scene(seed) as scene:
        scene.add_jobs(6)
        scene.mark_suspects(slice(2, 4))
        claim_counts = []

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            await asyncio.sleep(0.05)
            claim_counts.append(await scene.kv.count("q/.claims/"))
            await asyncio.sleep(0.05)

        scene.start_worker(scene.operator, 6, handle)
        scene.wait_until_drained(6)
        assert (scene.numbers, claim_counts[2:4]) == (list(range(6)), [1, 1])
        assert [int(job.value) for job in scene.started if job.interrupted] == [2, 3]


def check_crashing_job_harms_no_neighbour_in_a_busy_queue(seed: int) -> None:
    """It arrives with an exchange, among jobs that finish at random times."""
    with create_scene(seed, ttl=2, max_attempts=2) as scene:
        scene.add_jobs(40)
        crashed = asyncio.Event()

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            await asyncio.sleep(scene.world.rng.uniform(0, 0.1))
            if job.text == "13":
                crashed.set()
                await hang(job)

        for restart in range(4):
            crashed.clear()
            with ClientProcess(scene.world, f"worker-{restart}") as process:
                scene.start_worker(process, 8, handle)
                scene.world.run_until(crashed.is_set)
            scene.world.run(4 * SECOND)
        scene.start_worker(scene.operator, 8, handle)
        scene.world.run(2 * SECOND)
        assert [job.attempt for job in scene.started if job.text == "13"] == [1, 1, 1, 2]
        assert {job.attempt for job in scene.started if job.text != "13"} == {1}
        assert scene.run(scene.queue.count()) == 0
        assert scene.drain(scene.queue.dead_letters) == ["13"]


def check_large_jobs_cross_a_slow_link(seed: int) -> None:
    """Together they take longer than the TTL, and far more than a transaction may read."""
    with create_scene(seed) as scene:
        sizes = [1, *[DEFAULT_VALUE_BYTES] * 8, 1, 600 * KIB, 600 * KIB, 600 * KIB, 1]
        for size in sizes:
            scene.run(scene.queue.put(bytes(size)))
        process = scene.start_process("worker")
        process.engine.limit_link(_SLOW_LINK_BYTES_PER_S)
        scene.start_worker(process, len(sizes))
        scene.wait_until_drained(len(sizes))
        assert [len(job.value) for job in scene.started if not job.interrupted] == sizes


def check_batch_is_small_enough_for_a_slow_link(seed: int) -> None:
    """A job for each slot takes longer than the client's timeout."""
    with create_scene(seed) as scene:
        scene.add_jobs(60, size=20 * KIB)
        process = scene.start_process("worker")
        process.engine.limit_link(_SLOW_LINK_BYTES_PER_S // 10)
        scene.start_worker(process, 60)
        scene.wait_until_drained(60, within_us=60 * SECOND)


def check_batch_lets_renewals_through(seed: int) -> None:
    """A job for each slot takes longer than the TTL of the jobs in progress."""
    with create_scene(seed) as scene:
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
    with create_scene(seed) as scene:
        scene.add_jobs(40, size=KIB)
        scene.mark_suspects(slice(40))
        process = scene.start_process("worker")
        scene.start_worker(process, 40)
        scene.wait_until_drained(40)
        assert process.engine.received_bytes < 4 * 40 * KIB


def check_exhausted_job_does_not_run_with_a_batch(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.add_jobs(2)
        scene.run(scene.kv.put(f"q/.jobs/{999:016x}.10-retry-id", "2"))
        scene.start_worker(scene.operator, 3)
        scene.wait_until_drained(2)
        assert scene.run(scene.queue.dead_letters.count()) == 1


def check_distant_worker_blocks_no_job(seed: int) -> None:
    """Its round trip is too long for its TTL, so it can claim jobs but never run them."""
    with create_scene(seed) as scene:
        scene.add_jobs(8)
        process = scene.start_process("distant")
        process.engine.request_us = process.engine.reply_us = 600 * MS
        scene.start_worker(process, 8, ttl=2)
        scene.world.run(15 * SECOND)
        scene.start_worker(scene.operator, 8)
        scene.world.run_until(lambda: len(scene.started) == 8)


def check_long_names_drain_at_the_quota(seed: int) -> None:
    """The quota's margin has room for only a few of these claims at a time."""
    with create_scene(seed, LONGEST_NAME) as scene:
        scene.add_jobs(MAX_TXN_LIST_LENGTH)
        scene.reach_quota()
        scene.start_worker(scene.start_process("worker"), 200)
        scene.wait_until_drained(MAX_TXN_LIST_LENGTH)


def check_long_names_cross_a_slow_link(seed: int) -> None:
    with create_scene(seed, LONGEST_NAME) as scene:
        scene.add_jobs(100)
        process = scene.start_process("worker")
        process.engine.limit_link(_SLOW_LINK_BYTES_PER_S)
        scene.start_worker(process, 100, ttl=2)
        scene.wait_until_drained(100)
        assert scene.numbers == list(range(100))


def check_more_slots_than_a_transaction_has_operations(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.add_jobs(600)
        revision = scene.revision
        scene.start_worker(scene.start_process("worker"), 300)
        scene.wait_until_drained(600)
        assert scene.revision - revision < 30
        assert scene.numbers == list(range(600))


def check_claim_does_not_read_the_backlog(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.add_jobs(500, delay=3_600)
        scene.add_jobs(500)
        process = scene.start_process("worker")
        process.run(scene.open_queue(process).claim())
        assert process.engine.received_bytes < 2 * KIB


def check_jobs_are_found_behind_thousands_of_running_ones(seed: int) -> None:
    """One `take` skips only a limited number of them, in both lanes together."""
    with create_scene(seed) as scene:
        count = MAX_TXN_KEYS + 10
        scene.add_jobs(count, delay=1)
        scene.add_jobs(count)
        scene.world.run(SECOND)
        keys = [b"q/.claims/" + job.key.rpartition(b"/")[2] for job in scene.history()]
        for start in range(0, len(keys), MAX_TXN_LIST_LENGTH):
            lease = scene.run(scene.kv.lease(600))
            part = keys[start : start + MAX_TXN_LIST_LENGTH]
            scene.run(scene.kv.txn(then=[Do.put(key, "", lease=lease) for key in part]))
        scene.put("waiting")
        scene.put("due", delay=1)
        scene.put("later", delay=5)
        scene.world.run(2 * SECOND)
        assert sorted(scene.drain()) == ["due", "waiting"]
        scene.start_worker(scene.operator)
        scene.wait_for_starts(1, 4 * SECOND)


def check_worker_runs_more_jobs_than_a_lease_has_keys(seed: int) -> None:
    with create_scene(seed) as scene:
        count = MAX_TXN_KEYS + 200
        scene.add_jobs(count)
        finish = asyncio.Event()

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            await finish.wait()

        process = scene.start_process("worker")
        scene.start_worker(process, count, handle)
        scene.wait_for_starts(count)
        process.loop.call_soon(finish.set)
        scene.wait_until_drained(count)


def _fail_all_at_the_quota(scene: QueueScene, count: int) -> None:
    scene.reach_quota()
    scene.start_worker(scene.start_process("worker"), 64, fail)
    dead_count = 0
    while dead_count < count:
        scene.world.run(6 * SECOND)
        earlier_count, dead_count = dead_count, scene.run(scene.queue.dead_letters.count())
        assert dead_count > earlier_count, "the queue is stuck"
    assert (dead_count, scene.run(scene.queue.count())) == (count, 0)


def check_failing_backlog_reaches_the_dead_letters_at_the_quota(seed: int) -> None:
    """It is so large that a second key for each job would not fit into the quota's margin."""
    with create_scene(seed, max_attempts=2, retry_delay=0) as scene:
        scene.add_jobs(1_200)
        _fail_all_at_the_quota(scene, 1_200)


def check_failing_backlog_with_all_options_at_the_quota(seed: int) -> None:
    options = {"max_attempts": 2, "retry_delay": 2, "dead_letter_queue": "ops/failed-jobs"}
    with create_scene(seed, **options) as scene:
        scene.add_jobs(600)
        scene.add_jobs(300, delay=3)
        for delay in (None, 3):
            puts = [
                scene.queue.put_operation("", delay=delay, unique=f"{delay}{n}") for n in range(50)
            ]
            scene.run(scene.kv.txn(then=puts))
        _fail_all_at_the_quota(scene, 1_000)


CHECKS = [check for name, check in globals().items() if name.startswith("check_")]
