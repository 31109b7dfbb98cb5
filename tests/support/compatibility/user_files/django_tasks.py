"""Records Django's tasks and results. It plays the parts of the modules that import Django."""

import asyncio
from datetime import datetime
from pathlib import Path

from dkv import recipes
from dkv.testing import MemoryCluster
from tests.support.compatibility.user_files.queues import DUE
from tests.support.compatibility.user_files.recording import DAY_S, DELAY_S, save_keys

TASK = "sample_tasks.echo"
ARGS = ["é", 1.5]
KWARGS = {"options": {"urgent": True, "copy": None}}
VALUE = {"sent": [1, None]}
WORKER = "host (pid 1)"
NOW_S = 1_800_000_000.25


def record_django_tasks(output: Path) -> None:
    """Record a result of each kind, and a failing, postponed, dead, waiting and deferred task."""
    with MemoryCluster() as cluster:
        asyncio.run(_run_tasks(cluster))
        save_keys(cluster.client(), output / "django_tasks.json")


async def _run_tasks(cluster: MemoryCluster) -> None:
    # An earlier release, which can record the other parts, lacks these.
    from dkv.django import _parent
    from dkv.django._call import TaskCall, encode
    from dkv.django._results import TaskEnding
    from dkv.recipes._work_queue.reason import Reason

    def finish(**fields: object) -> _parent.Finish:
        return _parent.Finish([encode(TaskEnding(1, WORKER, NOW_S + 1, NOW_S + 2, **fields))])

    requests = (
        finish(value=VALUE),
        finish(),
        finish(is_value_lost=True),
        finish(error="TypeError"),
        _parent.Fail(Reason("sample_tasks.Declined", "sample_tasks.py:1 in echo"), None),
        _parent.Postpone(Reason("unknown task"), waited_s=DAY_S),
        _parent.Fail(Reason("ValueError", "sample_tasks.py:2 in echo"), max_attempts=1),
    )
    parent = _parent.WorkerParent(_parent.WorkerSettings("default", None, WORKER), DAY_S)
    async with cluster.async_client() as kv:
        queue = recipes.AsyncWorkQueue(
            kv, "shop/default", max_attempts=None, retry_delay=DELAY_S, max_retry_delay=DELAY_S
        )

        async def enqueue(due: datetime | None = None) -> None:
            call = TaskCall(TASK, ARGS, KWARGS, NOW_S, due and due.timestamp())
            await queue.put(encode(call), at=due)

        for request in requests:
            await enqueue()
            job = await queue.claim()
            await parent.answer(kv, job, job._claim, request)
        await enqueue()
        await enqueue(DUE)
