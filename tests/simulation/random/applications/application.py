"""A program in a process that hangs, sleeps, loses its network, is killed and starts again."""

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

from dkv.client import AsyncClient
from dkv.client.calls import CallSpec
from dkv.errors import RequestError, Unavailable, Uncertain
from dkv.limits import MS
from tests.simulation.random.checks.referee import Referee
from tests.support.simulator.client_process import ClientProcess

OUTAGES = Unavailable, Uncertain
_MISHAPS = ("block", "suspend", "cut", "deaf", "fading", "kill")


class CheckedClient(AsyncClient):
    """Shows each call and its answer to the referee. Some polls ask for few events, so that answers
    end inside revisions."""

    referee: Referee

    async def execute(self, op: str, *values: Any, **named: Any) -> Any:
        if op == "watch":
            named["limit"] = self._rng.choice((None, None, None, 1, 3))
        return await super().execute(op, *values, **named)

    async def _call(self, request: CallSpec[Any]) -> Any:
        referee = self.referee
        asked = self.referee.asks(request.op)
        # The world checks, because the library may swallow an exception in one of its tasks.
        try:
            answer = await super()._call(request._replace(parse=lambda answer: answer))
        except RequestError as error:
            referee.world.at(0, referee.answered, asked, error)
            raise
        referee.world.at(0, referee.answered, asked, answer[0])
        return request.parse(answer)


class Application:
    """Each of its `tasks` repeats `work`. After `is_calm` nothing happens to its process any more,
    and it ends when it has shown that it can still do its work."""

    tasks = 1

    def __init__(self, referee: Referee, name: str) -> None:
        self.referee = referee
        self.world = referee.world
        self.model = referee.model
        self.counts = referee.counts
        self.name = name
        self.dice = Random(f"{name} {self.world.seed}")
        self.is_calm = False
        self._starts = 0
        self._uniques = 0
        self._start()
        self._recover()

    async def work(self) -> bool:
        """Do one round of work. Returns whether it was a success."""
        raise NotImplementedError

    async def rest(self, seconds_max: float) -> None:
        await asyncio.sleep(self.dice.uniform(0, 0.05 if self.is_calm else seconds_max))

    def unique(self) -> bytes:
        self._uniques += 1
        return f"{self.name}/{self._uniques}".encode()

    @property
    def has_ended(self) -> bool:
        return all(task.done() for task in self._running)

    def _start(self) -> None:
        self._starts += 1
        name = f"{self.name}.{self._starts}"
        rate = self.dice.choice((0.95, 1.0, 1.05))
        self.process = ClientProcess(
            self.world,
            name,
            client_class=CheckedClient,
            certificate=f"{name}:admin".encode(),
            clock_rate=rate,
        )
        self.kv = self.process.kv
        self.kv.referee, self.kv.timeout = self.referee, self.dice.choice((2.0, 5.0))
        self.referee.leases.clients.append(self.kv)
        self._running = [self.process.start(self._repeat()) for _ in range(self.tasks)]
        for task in self._running:
            task.add_done_callback(lambda ended: ended.cancelled() or ended.result())

    async def _repeat(self) -> None:
        while True:
            await self.rest(0.2)
            with suppress(*OUTAGES):
                if await self.work() and self.is_calm:
                    return

    def _suffer(self) -> None:
        if self.is_calm:
            return
        process = self.process
        us = self.dice.randint(100, 4_000) * MS
        match self.dice.choice(_MISHAPS):
            case "block":
                process.loop.block(us)
            case "suspend":
                process.loop.suspend(us)
            case "cut":
                process.partition()
            case "deaf":
                process.engine.can_receive = False
            case "fading":  # frames take long, and then the network is gone
                way = self.dice.choice(("reply_us", "reply_us", "request_us"))
                setattr(process.engine, way, self.dice.randint(200, 900) * MS)
                self.world.after(us // 3, process.partition)
            case "kill":
                process.kill()
                self._start()
        self.counts["client_faults"] += 1
        self.world.after(us, self._recover)

    def _recover(self) -> None:
        engine = self.process.engine
        self.process.heal()
        engine.request_us = engine.reply_us = self.dice.choice((100, 1_000, 20_000))
        self.world.after(self.dice.randint(500, 14_000) * MS, self._suffer)
