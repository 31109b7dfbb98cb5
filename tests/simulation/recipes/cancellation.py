"""Cancels the task that uses a recipe, at every point at which that can happen.

A step is the code that a task runs between two suspensions. There is a cancellation point before
and after each step of each task in the process, including the recipe's background tasks. After a
step, a request may be in flight. Before a step, its result has arrived, but will never be seen.

The simulation is deterministic, so repeating it once for each point covers them all.
"""

import asyncio
import sys
from collections.abc import Container
from itertools import count

from dkv._limits import SECOND
from tests.simulation.recipes.workload import Workload
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

# No lease expires during a run, so expiry cannot hide a missing cleanup.
_TTL_S = 600.0


def cancel_clients(workload_class: type[Workload], seed: int) -> None:
    """Cancel at each point: once, and also at all later points, as anyio's cancel scopes do."""
    for point in count():
        if not _run(workload_class, seed, [point]):
            assert point > 10, "the workload has hardly run"
            return
        _run(workload_class, seed, range(point, sys.maxsize))


def cancel_clients_twice(workload_class: type[Workload], seed: int) -> None:
    """Cancel at each pair of points. The second cancellation interrupts the cleanup."""
    for first in count():
        for second in count(first + 1):
            cancellations = _run(workload_class, seed, [first, second])
            if cancellations == 0:
                return
            if cancellations == 1:
                break


class Canceller:
    """Counts the cancellation points, and cancels a task at some of them."""

    def __init__(self, task: asyncio.Future[None], points: Container[int]) -> None:
        self.cancellations = 0
        self._task = task
        self._points = points
        self._counter = count()

    def __call__(self) -> None:
        if next(self._counter) in self._points:
            self.cancellations += self._task.cancel()


def _run(workload_class: type[Workload], seed: int, points: Container[int]) -> int:
    """Simulate one use of the recipe, and return how often it was cancelled before it ended."""
    world = World(seed, names=["n1"], traced=False)
    world.serve()
    with workload_class(world, _TTL_S) as workload, ClientProcess(world, "cancelled") as client:
        task = client.start(workload.use_briefly(client))
        canceller = Canceller(task, points)
        client.loop.around_task_step = canceller
        try:
            workload.expect(task.done, "the task ends")
            if not task.cancelled():
                task.result()
                assert not canceller.cancellations, "the cancellation was swallowed"
            _check_cleanup(workload, client)
        except Exception as error:
            error.add_note(f"cancellation points: {points}")
            raise
    return canceller.cancellations


def _check_cleanup(workload: Workload, client: ClientProcess) -> None:
    workload.world.run(SECOND)
    assert not client.loop.tasks, f"tasks are left behind: {client.loop.tasks}"
    assert not workload.operator.loop.tasks, "another process is still blocked"
    leases, _token = workload.world.call("n1", "leases").result
    assert not leases, f"leases are left behind: {leases}"
    workload.check_after_cancellation()
