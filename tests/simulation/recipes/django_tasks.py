"""Scenarios for what the parent of `dkv_worker` does with a claim. They need no Django.

Each takes a seed, so that the mutation tests can run it too.
"""

import json
from collections.abc import Callable
from itertools import pairwise
from typing import Any

from dkv._limits import DEFAULT_VALUE_BYTES, MAX_IMPLICIT_KEYS, SECOND
from dkv.client import Code, LeaseLost, Uncertain
from dkv.django._parent import Fail, Finish, GiveUp, Postpone, WorkerParent, WorkerSettings
from dkv.recipes import AsyncJob
from dkv.recipes._work_queue.reason import Reason
from dkv_actors.core.kv.retention import StorageLimits
from tests.simulation.recipes.queue_scene import QueueScene, create_scene, expect_error

_KEEP_S = 20
_SMALL = Finish([b"{}"])


def _create_parent() -> WorkerParent:
    return WorkerParent(WorkerSettings("default", 1, "host"), _KEEP_S)


def _start_worker(
    scene: QueueScene, choose: Callable[[AsyncJob], object], concurrency: int = 1
) -> None:
    """Start a worker that answers one request for each job."""
    process = scene.start_process("worker")
    parent = _create_parent()

    async def handle(job: AsyncJob) -> None:
        await scene.record(job)
        await parent.answer(process.kv, job, job._claim, choose(job))

    scene.start_worker(process, concurrency, handle, max_attempts=None)


def _read_results(scene: QueueScene) -> list[Any]:
    async def read() -> list[Any]:
        return [item async for item in scene.kv.list("q/.results/", full=True)]

    return scene.run(read())


def check_result_is_committed_with_the_acknowledgement(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.add_jobs(5)
        _start_worker(scene, lambda job: Finish([job.value]), concurrency=2)
        scene.wait_for_starts(5)
        scene.world.run(SECOND)
        results = _read_results(scene)
        assert [json.loads(item.value)["ending"] for item in results] == [0, 1, 2, 3, 4]
        for item in results:
            job = item.key.replace(b".results", b".jobs")
            assert scene.run(scene.kv.get(job, revision=item.mod_revision - 1))
            assert not scene.run(scene.kv.get(job, revision=item.mod_revision))
        assert len({item.lease for item in results}) == 1


def check_result_is_kept_for_its_time(seed: int) -> None:
    with create_scene(seed) as scene:
        _start_worker(scene, lambda _job: _SMALL)
        for pause_s in (1.5, 4.5, 0):
            scene.put("0")
            scene.world.run(round(pause_s * SECOND))
        # The second result came late in its lease's turn.
        scene.world.run((_KEEP_S - 5) * SECOND)
        assert len(_read_results(scene)) == 3
        scene.world.run(3 * SECOND)
        assert len(_read_results(scene)) == 1
        scene.world.run(5 * SECOND)
        assert not _read_results(scene)


def check_results_outnumber_the_keys_of_a_lease(seed: int) -> None:
    count = MAX_IMPLICIT_KEYS + 100
    with create_scene(seed) as scene:
        scene.add_jobs(count)
        _start_worker(scene, lambda _job: _SMALL, concurrency=64)
        scene.wait_for_starts(count)
        scene.world.run(SECOND)
        results = _read_results(scene)
        assert len(results) == count
        assert len({item.lease for item in results}) == 5


def check_revoked_lease_of_results_is_replaced(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.put("0")
        _start_worker(scene, lambda _job: _SMALL)
        scene.world.run(SECOND)
        scene.run(scene.kv.lease_revoke(_read_results(scene)[0].lease))
        scene.put("1")
        scene.world.run(SECOND)
        assert [json.loads(item.value)["call"] for item in _read_results(scene)] == [1]


def check_results_leave_the_margin_free(seed: int) -> None:
    """A backlog drains while the cluster stays above its quota, and leaves no result."""
    for history in ("none", "failed", "interrupted"):
        with create_scene(seed) as scene:
            scene.add_jobs(5)
            for job in [scene.claim() for _ in range(0 if history == "none" else 5)]:
                job._claim.record_failure(Reason("ValueError", "x" * 300))
                scene.run(job.retry(0) if history == "failed" else job._claim.revoke())
            scene.restart_node(policy=StorageLimits(quota=1))
            _start_worker(scene, lambda _job: _SMALL)
            scene.wait_for_starts(5)
            scene.world.run(SECOND)
            assert sorted(scene.numbers) == list(range(5))
            assert scene.run(scene.queue.count()) == 0
            assert not _read_results(scene), f"a result has used the margin; history: {history}"


def check_large_result_is_replaced_by_a_small_one(seed: int) -> None:
    large = b'"%b"' % (b"x" * DEFAULT_VALUE_BYTES)
    with create_scene(seed) as scene:
        scene.add_jobs(2)
        _start_worker(scene, lambda job: Finish([large, b"7"] if job.text == "0" else [large]))
        scene.world.run(2 * SECOND)
        assert scene.numbers == [0, 1]
        assert scene.run(scene.queue.count()) == 0
        assert [json.loads(item.value)["ending"] for item in _read_results(scene)] == [7]


def check_result_survives_a_lost_response(seed: int) -> None:
    for is_applied in (True, False):
        with create_scene(seed) as scene:
            scene.put("0")
            _finish_after_lost_response(scene, is_applied)
            assert len(_read_results(scene)) == 1


def check_quota_after_a_lost_response_repeats_no_job(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.put("0")
        scene.reach_quota()
        _finish_after_lost_response(scene, is_applied=False)
        assert scene.run(scene.queue.count()) == 0


def _finish_after_lost_response(scene: QueueScene, is_applied: bool) -> None:
    job = scene.claim()
    kv, txn = scene.kv, scene.kv.txn

    async def time_out(*args: Any, **options: Any) -> None:
        kv.txn = txn
        if is_applied:
            await txn(*args, **options)
        raise Uncertain(Code.TIMEOUT, "timed out", "unknown")

    kv.txn = time_out
    scene.run(_create_parent().answer(kv, job, job._claim, _SMALL))
    assert job._claim.is_acknowledged


def check_cancelled_job_leaves_no_result(seed: int) -> None:
    with create_scene(seed) as scene:
        job_id = scene.put("0")
        job = scene.claim()
        scene.run(scene.queue.cancel(job_id, running=True))
        with expect_error(LeaseLost):
            scene.run(_create_parent().answer(scene.kv, job, job._claim, _SMALL))
        assert not _read_results(scene)


def check_each_job_has_its_own_limit(seed: int) -> None:
    with create_scene(seed, retry_delay=0.1) as scene:
        ids = [scene.put(limit) for limit in ("1", "3")]
        _start_worker(scene, lambda job: Fail(Reason("shop.Declined"), int(job.value)))
        scene.world.run(5 * SECOND)
        assert sorted(scene.numbers) == [1, 3, 3, 3]
        jobs = [scene.run(scene.queue.get(job_id)) for job_id in ids]
        assert [(job.state, job.attempts, job.error) for job in jobs] == [
            ("dead", 1, "shop.Declined"),
            ("dead", 3, "shop.Declined"),
        ]


def check_job_that_kills_its_workers_is_given_up(seed: int) -> None:
    with create_scene(seed, max_attempts=None) as scene:
        job_id = scene.put("0")
        for _ in range(3):
            job = scene.claim()
            assert job.attempt == 1
            scene.run(job._claim.revoke())
        _start_worker(scene, lambda _job: GiveUp(1))
        scene.world.run(SECOND)
        job = scene.run(scene.queue.get(job_id))
        assert job
        assert (job.state, job.attempts, job.error) == ("dead", 1, "interrupted")
        assert job.host == "operator"


def check_postponed_job_keeps_its_attempts(seed: int) -> None:
    with create_scene(seed, retry_delay=2, max_retry_delay=4) as scene:
        job_id = scene.put("0")
        waits = iter([0, 30, 10_000, 0])
        _start_worker(scene, lambda _job: Postpone(Reason("unknown task"), next(waits)))
        scene.wait_for_starts(4)
        scene.world.run(SECOND)
        assert [job.attempt for job in scene.started] == [1] * 4
        assert [round(end - start) for start, end in pairwise(scene.start_times)] == [2, 3, 4]
        job = scene.run(scene.queue.get(job_id))
        assert (job.state, job.attempts, job.error) == ("delayed", 0, "unknown task")
        assert scene.run(scene.queue.status()).failing == 1


def check_postponed_job_grows_old(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.put("0")
        waits = iter([0, 1_000])
        _start_worker(scene, lambda _job: Postpone(Reason("unknown task"), next(waits)))
        scene.wait_for_starts(1)
        scene.world.run(SECOND)
        assert scene.run(scene.queue.check())
        scene.wait_for_starts(2)
        scene.world.run(SECOND)
        (problem,) = scene.run(scene.queue.check()).problems
        assert problem.code == "old"
        assert "--failing" in problem.message


def check_postponed_job_that_is_deleted_by_hand_does_not_grow_old(seed: int) -> None:
    with create_scene(seed) as scene:
        scene.put("0")
        _start_worker(scene, lambda _job: Postpone(Reason("unknown task"), 1_000))
        scene.wait_for_starts(1)
        scene.world.run(SECOND)
        scene.run(scene.kv.delete_prefix("q/.delayed/"))
        scene.run(scene.queue.put("1", delay=1_000))
        assert scene.run(scene.queue.check())


CHECKS = (
    check_result_is_committed_with_the_acknowledgement,
    check_result_is_kept_for_its_time,
    check_revoked_lease_of_results_is_replaced,
    check_results_leave_the_margin_free,
    check_large_result_is_replaced_by_a_small_one,
    check_result_survives_a_lost_response,
    check_quota_after_a_lost_response_repeats_no_job,
    check_cancelled_job_leaves_no_result,
    check_each_job_has_its_own_limit,
    check_job_that_kills_its_workers_is_given_up,
    check_postponed_job_keeps_its_attempts,
    check_postponed_job_grows_old,
    check_postponed_job_that_is_deleted_by_hand_does_not_grow_old,
)
