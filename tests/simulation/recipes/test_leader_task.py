"""A leader task's function starts only as the leader, and does not outlive the task."""

import asyncio

from dkv._limits import SECOND
from dkv.recipes import AsyncLeadership, AsyncLeaderTask
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


def test_function_is_not_called_after_a_suspension_since_the_election() -> None:
    world = World(seed=1, names=["n1"])
    world.serve()
    remaining_at_start: list[float] = []

    async def function(leadership: AsyncLeadership) -> None:
        remaining_at_start.append(leadership.remaining)

    def suspend_once_elected() -> None:
        if task.is_leader and not anna.loop.was_paused:
            anna.loop.suspend(3 * SECOND)
            # Let the time pass here, or the loop would first finish the tasks that are ready.
            world.run(3 * SECOND)

    with ClientProcess(world, "anna") as anna:
        task = AsyncLeaderTask(anna.kv, "job", function, ttl=2)
        anna.loop.around_task_step = suspend_once_elected
        anna.start(task.run())
        world.run_until(lambda: bool(remaining_at_start))
        assert anna.loop.was_paused
        assert remaining_at_start[0] > 0  # The first call follows a second election.


def test_close_waits_for_a_function_that_cleans_up_after_a_loss() -> None:
    world = World(seed=1, names=["n1"])
    world.serve()
    steps: list[str] = []

    async def function(_leadership: AsyncLeadership) -> None:
        try:
            await anna.kv.delete_prefix("job/")  # This ends the leadership.
            await asyncio.Future()
        finally:
            steps.append("stopping")
            await asyncio.sleep(1)
            steps.append("stopped")

    with ClientProcess(world, "anna") as anna:
        task = AsyncLeaderTask(anna.kv, "job", function)
        anna.run(task.start())
        world.run_until(lambda: bool(steps))
        anna.run(task.close())
        assert steps == ["stopping", "stopped"]
