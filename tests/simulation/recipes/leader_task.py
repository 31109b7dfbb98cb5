"""The workload for `AsyncLeaderTask`."""

import asyncio
from functools import partial

from dkv.recipes import AsyncLeadership, AsyncLeaderTask
from tests.simulation.recipes.workload import Workload, started
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

_NAME = "cleanup"
_STEP_S = 0.4
# After system sleep, a client notices within a second that its lease has run out.
_MAX_STEPS_AFTER_LOSS = 4


class LeaderTaskWorkload(Workload):
    """Each client is a candidate, whose function writes until it is cancelled."""

    def __init__(self, world: World, ttl: float) -> None:
        super().__init__(world, ttl)
        self._runs: dict[AsyncLeadership, ClientProcess] = {}
        # Leaders step down until each of these clients has led.
        self._yet_to_lead: set[ClientProcess] = set()

    async def use(self, client: ClientProcess) -> None:
        task = self._create_task(client)
        async with started(task):
            await task.wait_closed()
        raise AssertionError("the task has stopped")

    async def use_briefly(self, client: ClientProcess) -> None:
        # The client has to wait for a predecessor, and has a successor.
        self.spawn(self.operator, self._lead_once(self.operator, delay=0))
        self.spawn(self.operator, self._lead_once(self.operator, delay=0.1))
        await self._lead_once(client, delay=0.05)

    async def _lead_once(self, client: ClientProcess, delay: float) -> None:
        await asyncio.sleep(delay)
        async with self._create_task(client) as task:
            while not task.is_leader:
                await asyncio.sleep(0.25)

    def _create_task(self, client: ClientProcess) -> AsyncLeaderTask:
        return AsyncLeaderTask(client.kv, _NAME, partial(self._lead, client), ttl=self.ttl)

    async def _lead(self, client: ClientProcess, leadership: AsyncLeadership) -> None:
        self.check_soon(self._check_start, leadership.token, [*self._runs.values()])
        self._runs[leadership] = client
        try:
            await self._work(client, leadership)
        finally:
            # A slow cleanup, which only the death of the process may interrupt.
            await asyncio.sleep(0.05)
            del self._runs[leadership]

    async def _work(self, client: ClientProcess, leadership: AsyncLeadership) -> None:
        steps_after_loss = 0
        while True:
            await self.write_fenced(client, leadership.held, leadership.token)
            if leadership.remaining:
                self._yet_to_lead.discard(client)
                if self._yet_to_lead:
                    return
            else:
                steps_after_loss += 1
                self.check_soon(self._check_cancelled_in_time, steps_after_loss)
            await asyncio.sleep(_STEP_S)

    def active_clients(self) -> list[ClientProcess]:
        return [client for leadership, client in self._runs.items() if leadership.remaining]

    def _check_start(self, token: int, running: list[ClientProcess]) -> None:
        for candidate in self.stored(f"{_NAME}/"):
            assert candidate.create_revision >= token, f"leader {token} overtook {candidate.key!r}"
        # A paused process cannot stop its function, so only fencing protects against it.
        for client in running:
            assert client.loop.is_closed() or client.loop.was_paused, "two functions run at once"

    def _check_cancelled_in_time(self, steps_after_loss: int) -> None:
        assert steps_after_loss <= _MAX_STEPS_AFTER_LOSS, "a deposed leader keeps running"

    def check_safety(self) -> None:
        assert len(self.active_clients()) <= 1, "two clients assume that they lead"

    def check_liveness(self) -> None:
        self._yet_to_lead = set(self.clients)
        self.expect(lambda: not self._yet_to_lead, "every client has led")

    def check_after_cancellation(self) -> None:
        assert not self._runs, "the function's cleanup was interrupted"
