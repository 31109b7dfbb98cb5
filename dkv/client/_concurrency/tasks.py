"""Start asyncio tasks whose result may be of no interest."""

import asyncio
from typing import Any


def start_task(coroutine: Any) -> asyncio.Task[Any]:
    """Start a task whose exception asyncio does not log, even if the task is never awaited."""
    task = asyncio.create_task(coroutine)
    task.add_done_callback(lambda task: task.cancelled() or task.exception())
    return task
