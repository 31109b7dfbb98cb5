"""Scenarios in which a worker does not learn the outcome of a write.

Most have a *neighbour*: a job that never ends, and so keeps the worker's lease alive. Each takes a
seed, so that the mutation tests can run it too.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Any

from dkv._limits import MS, SECOND
from dkv.client import Code, Do, LeaseLost, Uncertain
from dkv.recipes import AsyncJob
from dkv.recipes._work_queue.reason import Reason
from tests.simulation.recipes.queue_scene import (
    Handler,
    QueueScene,
    create_scene,
    expect_error,
    hang,
    intercept_write,
    time_out_write,
)
from tests.support.simulator.client_process import ClientProcess

_TTL_S = 4


def _start_with_neighbour(scene: QueueScene, first_run: Handler) -> ClientProcess:
    """Start a worker with two slots, and two jobs on one lease. Later runs succeed at once."""

    async def handle(job: AsyncJob) -> None:
        if job.text == "neighbour":
            await hang(job)
        await scene.record(job)
        if len(scene.started) == 1:
            await asyncio.sleep(1)
            await first_run(job)

    scene.put("neighbour")
    scene.put("first")
    process = scene.start_process("worker")
    scene.start_worker(process, 2, handle, ttl=_TTL_S)
    scene.wait_for_starts(1)
    return process


def _finish(scene: QueueScene) -> list[tuple[str, int, bool]]:
    """Check that only the undisturbed neighbour is left after a TTL, and return the later runs."""
    scene.world.run((1 + _TTL_S) * SECOND)
    assert scene.run(scene.queue.count()) == 1, "a job is stuck"
    neighbour, *others = scene.history(".claims/")
    assert neighbour.key not in [change.key for change in others]
    return [(job.text, job.attempt, job.interrupted) for job in scene.started[1:]]


def check_uncertain_take_frees_its_job(seed: int) -> None:
    with create_scene(seed) as scene:
        process = _start_with_neighbour(scene, lambda job: job.ack(scene.queue.put_operation("b")))
        time_out_write(process, skip=1)
        assert _finish(scene) == [("b", 1, False)]


def check_uncertain_take_keeps_an_earlier_interruption(seed: int) -> None:
    with create_scene(seed) as scene:
        process = _start_with_neighbour(scene, lambda job: job._claim.revoke())
        time_out_write(process, skip=1)
        assert _finish(scene) == [("first", 1, True)]


def check_uncertain_exchange_frees_the_successor(seed: int) -> None:
    """The finished job does not run again, and its worker finds out that it was acknowledged."""
    for is_applied in (True, False):
        with create_scene(seed) as scene:
            process = _start_with_neighbour(scene, lambda _job: asyncio.sleep(0))
            scene.put("b")
            time_out_write(process, is_applied=is_applied)
            assert _finish(scene) == [("b", 1, False)]
            process.run(scene.started[0].ack())


def check_uncertain_release_frees_its_job(seed: int) -> None:
    for is_applied in (True, False):
        with create_scene(seed) as scene:
            process = _start_with_neighbour(scene, lambda job: job.release())
            time_out_write(process, is_applied=is_applied)
            assert _finish(scene) == [("first", 1, False)]


def check_uncertain_move_is_repeated(seed: int) -> None:
    for is_applied in (True, False):
        with create_scene(seed) as scene:
            process = _start_with_neighbour(scene, lambda job: job.retry(0))
            time_out_write(process, is_applied=is_applied)
            assert _finish(scene) == [("first", 2, False)]


def check_last_attempt_stays_the_last_in_an_outage(seed: int) -> None:
    with create_scene(seed, max_attempts=1, ttl=60) as scene:
        job_id = scene.put("job")
        job = scene.claim()
        job._claim.record_failure(Reason("ValueError"))
        txn = scene.kv.txn

        async def time_out(*_args: Any, **_options: Any) -> None:
            raise Uncertain(Code.TIMEOUT, "timed out", "unknown")

        scene.kv.txn = time_out
        scene.operator.start(job.retry())
        scene.world.run(10 * SECOND)
        scene.kv.txn = txn
        scene.world.run(2 * SECOND)
        letter = scene.run(scene.queue.get(job_id))
        assert (letter.state, letter.error) == ("dead", "ValueError")


def check_cancelled_move_frees_its_job(seed: int) -> None:
    async def retry_briefly(job: AsyncJob) -> None:
        intercept_write(process, lambda _send: asyncio.sleep(60))
        with suppress(TimeoutError):
            await asyncio.wait_for(job._claim._move(job._claim.keys.at_back(1, 1)), 0.1)
        await hang(job)

    with create_scene(seed) as scene:
        process = _start_with_neighbour(scene, retry_briefly)
        scene.world.run(2 * SECOND)
        assert scene.claim().interrupted


def _release_slowly(
    process: ClientProcess, job: AsyncJob, meanwhile: Callable[[], object], *, times_out: bool
) -> None:
    """Release a job in the background. The outcome arrives after its slot has become free."""

    async def respond_late(send: Callable[[], Awaitable[Any]]) -> Any:
        outcome = await send()
        meanwhile()
        await asyncio.sleep(1)
        return await send() if times_out else outcome

    intercept_write(process, respond_late)
    job._claim.start_release()


def check_job_is_taken_again_during_its_release(seed: int) -> None:
    """That take is uncertain, and the worker still knows the job's key from its first claim."""
    with create_scene(seed) as scene:

        async def release(job: AsyncJob) -> None:
            _release_slowly(process, job, lambda: time_out_write(process), times_out=False)
            await asyncio.sleep(0.1)

        process = _start_with_neighbour(scene, release)
        assert _finish(scene) == [("first", 1, False)]


def check_repeated_release_spares_a_later_claim(seed: int) -> None:
    """That claim is on the same lease."""
    with create_scene(seed) as scene:
        scene.put("job")

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            if len(scene.started) > 1:
                await hang(job)
            _release_slowly(process, job, lambda: None, times_out=True)
            await asyncio.sleep(0.1)

        process = scene.start_process("worker")
        scene.start_worker(process, 1, handle)
        scene.world.run(3 * SECOND)
        assert scene.run(scene.kv.txn([scene.started[1].held]))


def check_uncertain_start_makes_no_suspect(seed: int) -> None:
    """The write that prepares an interrupted job's second run is undone like its claim."""
    for is_applied in (True, False):
        with create_scene(seed) as scene:
            scene.put("job")
            scene.run(scene.claim()._claim.revoke())
            time_out_write(scene.operator, is_applied=is_applied, skip=1)
            attempts = []
            for _ in range(3):
                job = scene.claim()
                attempts.append((job.attempt, job.interrupted))
                scene.run(job._claim.revoke())
            assert attempts == [(1, True), (1, True), (2, True)]


def check_uncertain_claims_interrupt_no_job(seed: int) -> None:
    """The claims are applied, but an outage follows instead of their response."""
    with create_scene(seed) as scene:
        scene.add_jobs(8)
        process = scene.start_process("worker")
        process.run(process.kv.put("open a session", ""))

        async def lose_replies(send: Callable[[], Awaitable[Any]]) -> Any:
            process.engine.reply_loss = 1.0
            return await send()

        intercept_write(process, lose_replies, skip=1)
        scene.start_worker(process, 8)
        scene.world.run(SECOND)
        assert scene.count(".claims/") == 8
        scene.world.kill("n1")
        process.engine.reply_loss = 0.0
        scene.world.run(15 * SECOND)
        scene.world.start("n1")
        scene.wait_until_drained(8)
        assert not any(job.interrupted for job in scene.started)


def check_cancelled_take_arrives_late(seed: int) -> None:
    """An earlier write is as late, so the session still accepts the take after later writes."""
    with create_scene(seed, ttl=600) as scene:
        scene.put("job")
        engine = scene.operator.engine
        send = engine.send
        engine.send = lambda *args: scene.world.after(300 * MS, partial(send, *args)) or True
        scene.operator.start(scene.kv.delete("unrelated"))
        scene.world.run(MS)
        claim = scene.operator.start(scene.queue.claim())
        scene.world.run(MS)
        engine.send = send
        scene.operator.loop.call_soon(claim.cancel)
        scene.world.run(2 * SECOND)
        assert scene.history(".claims/"), "the take has not arrived"
        assert not scene.claim().interrupted


def check_random_lost_replies_strand_no_job(seed: int) -> None:
    """Requests really time out, and the node restarts. No job is interrupted, or booked twice."""
    with create_scene(seed, ttl=30) as scene:
        rng = scene.world.rng
        scene.put("neighbour")
        scene.add_jobs(150)

        async def handle(job: AsyncJob) -> None:
            await scene.record(job)
            if job.text == "neighbour":
                await hang(job)
            await asyncio.sleep(rng.choice((0, 0.002, 0.1)))
            if rng.random() < 0.3:
                await job.release()
            elif int(job.text) % 2:
                await job.ack(Do.add("booked"))

        process = scene.start_process("worker")
        process.kv.timeout = 0.3
        scene.start_worker(process, 6, handle)
        scene.wait_for_starts(1)
        process.engine.reply_loss = 0.2
        scene.world.run(scene.world.random_int(0, 3 * SECOND))
        scene.restart_node()
        scene.world.run(5 * SECOND)
        process.engine.reply_loss = 0.0
        scene.world.run(10 * SECOND)
        assert scene.run(scene.queue.count()) == 1, "a job is stuck"
        assert scene.run(scene.kv.get("booked")).text == "75"
        assert scene.started[0].remaining
        assert not any(job.interrupted for job in scene.started)


def check_own_acknowledgement_is_no_loss(seed: int) -> None:
    """The response is lost, and a renewal finds the lease gone before the retry succeeds."""
    with create_scene(seed) as scene:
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
    with create_scene(seed) as scene:
        scene.add_jobs(1)
        process = scene.start_process("worker")
        job = process.run(scene.open_queue(process).claim())
        process.partition()
        ack = process.start(job.ack(Do.put("result", "")))
        scene.world.run_until(ack.done)
        assert isinstance(ack.exception(), Uncertain)
        scene.run(scene.run(scene.queue.claim()).ack())
        process.heal()
        ack = process.start(job.ack())
        scene.world.run_until(ack.done)
        assert isinstance(ack.exception(), LeaseLost)


def check_uncertain_ack_applies_once(seed: int) -> None:
    for is_applied in (True, False):
        with create_scene(seed) as scene:
            successor = scene.queue.put_operation("b")
            process = _start_with_neighbour(scene, lambda job, op=successor: job.ack(op))
            time_out_write(process, is_applied=is_applied)
            assert _finish(scene) == [("b", 1, False)]
            process.run(scene.started[0].ack())


def check_deletion_is_no_acknowledgement(seed: int) -> None:
    """An operator removes the job while an `ack` is uncertain. Its lane makes no difference."""
    removals = [
        lambda scene, _job: scene.kv.delete_prefix("q/"),
        lambda scene, _job: scene.kv.copy("q/.", "elsewhere/.", move=True),
        lambda scene, _job: _delete_each(scene, ".jobs", ".queued", ".delayed", ".claims"),
        _revoke_and_cancel,
    ]
    for remove, options in product(removals, ({}, {"unique": "name"}, {"delay": 0.01})):
        with create_scene(seed) as scene:
            scene.put("job", **options)
            scene.world.run(10 * MS)
            job = scene.claim()
            time_out_write(scene.operator, is_applied=False, meanwhile=partial(remove, scene, job))
            with expect_error(LeaseLost if remove is _revoke_and_cancel else Uncertain):
                scene.run(job.ack(Do.put("result", "")))
            assert scene.run(scene.kv.get("result")) is None


async def _delete_each(scene: QueueScene, *parts: str) -> None:
    for part in parts:
        await scene.kv.delete_prefix(f"q/{part}/")


async def _revoke_and_cancel(scene: QueueScene, job: AsyncJob) -> None:
    await scene.kv.lease_revoke(job._claim.lease.id)
    assert await scene.queue.cancel(job.id)


def check_own_retry_is_no_acknowledgement(seed: int) -> None:
    """Another task of the handler moves the job while its `ack` is uncertain."""
    with create_scene(seed) as scene:
        scene.put("job")
        job = scene.claim()
        time_out_write(scene.operator, is_applied=False, meanwhile=job.retry)
        for _ in range(2):
            with expect_error(Uncertain):
                scene.run(job.ack())


def check_cancelled_failure_frees_its_job(seed: int) -> None:
    """The cancellation comes while the dead-letter queue is registered."""
    with create_scene(seed, max_attempts=1, dead_letter_queue="failed") as scene:
        scene.put("job")
        job = scene.claim()
        intercept_write(scene.operator, lambda _send: asyncio.sleep(60))
        retry = scene.operator.start(job.retry())
        scene.world.run(SECOND)
        scene.operator.loop.call_soon(retry.cancel)
        scene.world.run(SECOND)
        assert not scene.claim().interrupted


CHECKS = [check for name, check in globals().items() if name.startswith("check_")]
