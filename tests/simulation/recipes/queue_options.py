"""Scenarios for unique jobs, ids, cancelling, dead letters, level 6, and the data of dkv 1.4.

Each takes a seed, so that the mutation tests can run it too.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

from dkv._limits import MS, SECOND
from dkv.client import Do, If, Invalid
from dkv.recipes import AsyncJob
from tests.simulation.recipes.queue_scene import (
    QueueScene,
    count_requests,
    create_scene,
    expect_error,
    fail,
)
from tests.simulation.recipes.work_queue import LONGEST_NAME

_KINDS: list[dict[str, Any]] = [
    {},
    {"unique": "a"},
    {"delay": 0.5},
    {"unique": "b", "delay": 0.5},
]
_OLD_ID = "0000000000000001-000-00000000000"


def check_unique_job_is_added_once(seed: int) -> None:
    """It keeps its name while it is delayed, waiting, running, interrupted and retried."""
    for delay in (None, 1):
        with create_scene(seed) as scene:
            job_id = scene.put("first", unique="name", delay=delay)
            steps: list[Callable[[AsyncJob], Awaitable[None]]] = [
                lambda job: job.release(),
                lambda job: job._claim.revoke(),
                lambda job: job.retry(0),
                lambda job: job.retry(1),
            ]
            for step in steps:
                assert scene.put("duplicate", unique="name", delay=5) == job_id
                job = scene.run(scene.queue.claim())
                assert scene.put("duplicate", unique="name") == job.id == job_id
                scene.run(step(job))
            assert scene.put("other", unique="name/") != job_id
            scene.world.run(10 * SECOND)
            assert sorted(scene.drain()) == ["first", "other"]
            assert scene.count() == 0


def check_transaction_gives_the_ids_of_its_jobs(seed: int) -> None:
    """Duplicates do not fail it, even among its own jobs or in a nested transaction."""
    with create_scene(seed) as scene:
        puts = [scene.queue.put_operation(str(n), **kind) for n, kind in enumerate(_KINDS * 2)]
        nested = Do.txn([If.absent("nothing")], [Do.put("other", ""), *puts[4:]])
        outcome = scene.run(scene.kv.txn(then=[Do.put("first", ""), *puts[:4], nested]))
        ids = outcome.results[1:5] + outcome.results[5].results[1:]
        assert (ids[5], ids[7]) == (ids[1], ids[3])
        scene.world.run(SECOND)
        jobs = [scene.claim() for _ in range(6)]
        assert {int(job.text): job.id for job in jobs} == {n: ids[n] for n in (0, 1, 2, 3, 4, 6)}
        assert scene.drain() == []


def check_concurrent_puts_get_their_own_ids(seed: int) -> None:
    """The client sends them in one message, and has to repeat that."""
    with create_scene(seed) as scene:
        scene.run(scene.kv.put("open a session", ""))
        kinds = [*_KINDS, {}, {"unique": "a"}, {}]
        scene.operator.engine.reply_loss = 1.0
        puts = [
            scene.operator.start(scene.queue.put(str(number), **kind))
            for number, kind in enumerate(kinds)
        ]
        scene.world.run(100 * MS)
        scene.operator.engine.reply_loss = 0.0
        ids = [scene.run(put) for put in puts]
        scene.world.run(SECOND)
        jobs = [scene.claim() for _ in range(6)]
        assert all(ids[int(job.text)] == job.id for job in jobs)
        assert (ids[1], scene.drain()) == (ids[5], [])


def check_unique_and_plain_jobs_keep_their_order(seed: int) -> None:
    with create_scene(seed) as scene:
        for number in range(6):
            scene.put(str(number), unique=str(number) if number % 3 else None)
        puts = [
            scene.queue.put_operation(str(n), unique=str(n) if n % 2 else None)
            for n in range(6, 12)
        ]
        scene.run(scene.kv.txn(then=puts))
        scene.start_worker(scene.operator, 3)
        scene.wait_until_drained(12)
        assert scene.numbers == list(range(12))


def check_job_puts_its_successor_under_its_own_name(seed: int) -> None:
    with create_scene(seed) as scene:

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            if (number := int(job.text) + 1) < 4:
                delay = number % 2
                await job.ack(scene.queue.put_operation(str(number), unique="name", delay=delay))
                assert await scene.queue.put("duplicate", unique="name") != job.id

        scene.put("0", unique="name")
        scene.start_worker(scene.operator, 2, handle)
        scene.wait_until_drained(4)
        assert scene.numbers == [0, 1, 2, 3]


def check_name_is_freed_with_its_job(seed: int) -> None:
    """That is one revision, for an exchange, an `ack`, a dead letter and a cancellation."""
    for handler in (lambda _job: asyncio.sleep(0), lambda job: job.ack(), fail, None):
        with create_scene(seed, max_attempts=2) as scene:
            job_id = scene.put("job", unique="name")
            scene.run(scene.claim().retry(0))
            if handler:
                scene.start_worker(scene.operator, 1, handler)
                scene.world.run(SECOND)
            else:
                assert scene.run(scene.queue.cancel(job_id))
            name, job = scene.history(".names/")[-1], scene.history(".queued/")[-1]
            assert (name.value, job.value, name.revision) == (None, None, job.revision)
            assert scene.put("job", unique="name") != job_id


def check_dead_letter_does_not_free_its_successors_name(seed: int) -> None:
    with create_scene(seed, max_attempts=1) as scene:
        dead_id = scene.put("dead", unique="name")
        scene.run(scene.claim().retry())
        job_id = scene.put("successor", unique="name")
        assert not scene.run(scene.queue.cancel(dead_id))
        assert scene.drain(scene.queue.dead_letters) == ["dead"]
        assert scene.put("duplicate", unique="name") == job_id


def check_cancel_frees_the_name_of_a_deleted_job(seed: int) -> None:
    with create_scene(seed) as scene:
        job_id = scene.put("job", unique="name")
        scene.run(scene.kv.delete_prefix("q/.queued/"))
        assert not scene.run(scene.queue.cancel(job_id))
        assert scene.put("job", unique="name") != job_id


def check_cancel_finds_a_job_in_every_state(seed: int) -> None:
    """It leaves no key behind, and does not touch a running job."""
    steps: list[Callable[[AsyncJob], Awaitable[None]]] = [
        lambda job: job.retry(0),
        lambda job: job._claim.revoke(),
        lambda job: job._claim.revoke(),
        lambda job: job.retry(0.5),
    ]
    with create_scene(seed) as scene:
        for kind in _KINDS:
            for step_count in range(len(steps) + 1):
                job_id = scene.put("job", **kind)
                for step in steps[:step_count]:
                    job = scene.run(scene.queue.claim())
                    assert not scene.run(scene.queue.cancel(job_id))
                    scene.run(step(job))
                assert scene.run(scene.queue.cancel(job_id))
                assert not scene.run(scene.queue.cancel(job_id))
                assert scene.count() == 0


def check_cancel_follows_a_job_that_moves(seed: int) -> None:
    """The job is retried again between the search for it and its removal."""
    with create_scene(seed) as scene:
        job_id = scene.put("job")
        scene.run(scene.claim().retry(0))
        process = scene.start_process("slow")
        process.engine.reply_us = 100 * MS
        requests = count_requests(process)
        cancel = process.start(scene.open_queue(process).cancel(job_id))
        scene.world.run_until(lambda: requests["list"])
        scene.run(scene.claim().retry(60))
        assert process.run(cancel)
        assert scene.count() == 0


def check_cancel_leaves_the_name_of_a_retried_letter(seed: int) -> None:
    """The job is a dead letter during the search for it, and is back before its name is freed."""
    with create_scene(seed, max_attempts=1) as scene:
        job_id = scene.put("job", unique="name")
        scene.run(scene.claim().retry())
        process = scene.start_process("slow")
        process.engine.reply_us = 100 * MS
        requests = count_requests(process)
        cancel = process.start(scene.open_queue(process).cancel(job_id))
        scene.world.run_until(lambda: requests["list"])
        scene.run(scene.queue.retry(job_id))
        assert not process.run(cancel)
        assert scene.put("again", unique="name") == job_id, "a live job has lost its name"


def check_cancel_ignores_other_ids(seed: int) -> None:
    with create_scene(seed) as scene:
        job_id = scene.put("job")
        scene.run(scene.claim().retry(0))
        position = scene.history(".queued/")[0].key.decode().rpartition("/")[2]
        for other in ("", "-", job_id[1:], job_id[:-1], position, "x" * 10_000):
            assert not scene.run(scene.queue.cancel(other))
        assert scene.drain() == ["job"]


def check_cancel_races_with_workers(seed: int) -> None:
    """Each job is either cancelled or finished, and none starts after it was cancelled."""
    with create_scene(seed, retry_delay=0) as scene:
        ids = [scene.put(str(number)) for number in range(60)]
        cancelled: dict[str, int] = {}

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            if int(job.text) % 2 and job.attempt == 1:
                await job.retry()

        async def cancel(job_id: str) -> None:
            await asyncio.sleep(scene.world.rng.uniform(0, 0.1))
            if await scene.queue.cancel(job_id):
                cancelled[job_id] = len(scene.started)

        for number in range(2):
            scene.start_worker(scene.start_process(f"worker-{number}"), 3, handle)
        for task in [scene.operator.start(cancel(job_id)) for job_id in ids]:
            scene.run(task)
        scene.world.run(SECOND)
        for job_id, start_count in cancelled.items():
            assert job_id not in [job.id for job in scene.started[start_count:]]
        finished = {job.id for job in scene.started if job.attempt > int(job.text) % 2}
        assert sorted([*finished, *cancelled]) == ids
        assert finished
        assert cancelled


def _read_reason(scene: QueueScene, job_id: str, queue: str = "q/dead-letters") -> dict[str, Any]:
    item = scene.run(scene.kv.get(f"{queue}/.reasons/{job_id}"))
    assert item, "the dead letter has no reason"
    assert b"secret" not in item.value
    return json.loads(item.value)


def check_dead_letter_has_a_reason(seed: int) -> None:
    """The reason lacks the exception's message, and leaves with the letter."""
    with create_scene(seed, max_attempts=2, retry_delay=0, dead_letter_queue="failed") as scene:
        job_id = scene.put("job")
        scene.start_worker(scene.start_process("worker"), 1, fail)
        scene.world.run(SECOND)
        reason = _read_reason(scene, job_id, "failed")
        assert (reason["error"], reason["host"]) == ("ValueError", "worker")
        assert reason["location"].endswith(" in fail")
        assert 0 < scene.now - reason["time_ms"] / 1_000 < 1
        assert [change.value for change in scene.history(".dead-letters/")] == [b"failed"]
        scene.run(scene.run(scene.queue.dead_letters.claim()).retry())
        assert scene.drain(scene.queue.dead_letters) == ["job"]
        assert scene.run(scene.kv.count("failed/")) == 0


def check_reason_tells_how_the_last_attempt_ended(seed: int) -> None:
    async def raise_in_block(job: AsyncJob) -> None:
        with expect_error(ValueError):
            async with job:
                await fail(job)

    for end, count, error in (
        (raise_in_block, 1, "ValueError"),
        (lambda job: job.retry(), 1, "retry called"),
        (lambda job: job._claim.revoke(), 3, "interrupted"),
    ):
        with create_scene(seed, max_attempts=1) as scene:
            job_id = scene.put("job")
            for _ in range(count):
                scene.run(end(scene.claim()))
            assert scene.drain() == []
            assert _read_reason(scene, job_id)["error"] == error
            assert scene.run(scene.queue.dead_letters.cancel(job_id))
            assert scene.count() == 0


def check_dead_letter_names_the_worker_that_has_died(seed: int) -> None:
    """That is the last one to run the job, and not the one that makes the letter."""
    with create_scene(seed, max_attempts=1) as scene:
        job_id = scene.put("job")
        for host in ("first", "second", "last"):
            process = scene.start_process(host)
            job = process.run(scene.open_queue(process).claim())
            process.run(job._claim.revoke())
        assert scene.drain() == []
        reason = _read_reason(scene, job_id)
        assert (reason["error"], reason["host"]) == ("interrupted", "last")


def check_longest_names_take_every_kind_of_job(seed: int) -> None:
    """The longest key is that of an interrupted, delayed and unique letter in a custom queue."""
    name, dead_name = LONGEST_NAME.ljust(4_000, "q"), "d" * 4_000
    with create_scene(seed, name, max_attempts=1_000, dead_letter_queue=dead_name) as scene:
        job_id = scene.put("job", unique="n" * 10_000, delay=0.5)
        scene.run(scene.kv.put(f"{name}/.attempts/{job_id}", "0998"))
        scene.run(scene.run(scene.queue.claim()).retry(0.5))
        scene.run(scene.run(scene.queue.claim()).retry())
        dead_letters = scene.queue.dead_letters
        for attempt in (1, 1, 1, 2):
            job = scene.run(dead_letters.claim(timeout=0))
            assert job
            assert (job.id, job.attempt) == (job_id, attempt)
            scene.run(job._claim.revoke())
        assert scene.run(dead_letters.cancel(job_id))
        assert scene.run(scene.kv.count(dead_name)) == 0


def check_old_cluster_is_named_as_the_cause(seed: int) -> None:
    """A plain `put` works, and only it leaves a key."""
    with create_scene(seed, level=6) as scene:
        scene.put("plain")
        scene.run(scene.kv.txn(then=[scene.queue.put_operation("plain")]))
        for call in (
            scene.queue.claim,
            scene.queue.worker(scene.record).start,
            lambda: scene.queue.put("job", delay=1),
            lambda: scene.queue.put("job", unique="name"),
            lambda: scene.kv.txn(then=[scene.queue.put_operation("job", delay=1)]),
        ):
            with expect_error(Invalid, "capped"):
                scene.run(call())
        assert scene.count() == scene.count(".jobs/") == scene.run(scene.queue.count()) == 2


def check_running_worker_waits_for_the_feature_level(seed: int) -> None:
    with create_scene(seed, level=6) as scene:
        scene.put("0")
        worker = scene.run(scene.queue.worker(scene.record).start(wait=False))
        scene.world.run(10 * SECOND)
        assert worker.running
        scene.restart_node(max_feature_level=None)
        scene.wait_until_drained(1)


def check_jobs_of_1_4_keep_their_ids_and_failures(seed: int) -> None:
    """That version also marked a first claim, and let a retry wait under a claim."""
    with create_scene(seed, max_attempts=4) as scene:
        retry = f"0000000000000002.2-retry-{_OLD_ID}"
        lease = scene.kv.lease(5).id
        writes = [Do.lease_grant(lease, 5)]
        for number, attempts in enumerate((None, "0000", "+000", "0002", "0004")):
            writes.append(Do.put(f"q/.jobs/{_OLD_ID}{number}", ""))
            if attempts:
                writes.append(Do.put(f"q/.attempts/{_OLD_ID}{number}", attempts))
        for number in (5, 6):
            writes.append(Do.put(f"q/.jobs/{retry}{number}", ""))
            writes.append(Do.put(f"q/.claims/{retry}{number}", "waiting for a retry", lease=lease))
        scene.run(scene.kv.txn(then=writes))
        start = scene.now
        assert scene.run(scene.queue.cancel(f"{_OLD_ID}6"))
        scene.start_worker(scene.operator, 8)
        scene.wait_for_starts(5)
        assert [(job.id, job.attempt, job.interrupted) for job in scene.started] == [
            (f"{_OLD_ID}0", 1, False),
            (f"{_OLD_ID}1", 1, True),
            (f"{_OLD_ID}2", 1, True),
            (f"{_OLD_ID}3", 3, True),
            (f"{_OLD_ID}5", 3, False),
        ]
        assert [job._claim.is_suspect for job in scene.started[1:3]] == [False, True]
        assert scene.now - start > 4.9
        scene.world.run(SECOND)
        assert scene.count(".") == scene.count(".idle/")
        assert scene.run(scene.queue.dead_letters.claim()).id == f"{_OLD_ID}4"


CHECKS = [check for name, check in globals().items() if name.startswith("check_")]
