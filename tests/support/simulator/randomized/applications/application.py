"""The base class of simulated applications, whose processes hang, disconnect and restart.

The oracle compares every result with a reference model of the store. `world` is the simulated
cluster.

A process's `engine` is its simulated connection, with the latencies `request_us` and `reply_us`.
"""

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

from dkv.client import AsyncClient
from dkv.client.calls import CallSpec
from dkv.errors import RequestError, Unavailable, Uncertain
from dkv.limits import MS
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.randomized.checks.oracle import Oracle

# `Uncertain` means that a write may or may not have been applied.
OUTAGE_ERRORS = Unavailable, Uncertain
# "block" stops the event loop, and "suspend" also stops the loop's clock.
_PROCESS_FAULTS = ("block", "suspend", "partition", "drop_replies", "delay_then_partition", "kill")


class CheckedClient(AsyncClient):
    """A client that reports every call and its result to the `Oracle`."""

    oracle: Oracle

    async def execute(self, op: str, *args: Any, **kwargs: Any) -> Any:
        # Small limits make some watch responses end in the middle of a revision.
        if op == "watch":
            kwargs["limit"] = self._rng.choice((None, None, None, 1, 3))
        return await super().execute(op, *args, **kwargs)

    async def _call(self, request: CallSpec[Any]) -> Any:
        oracle = self.oracle
        call = self.oracle.record_call(request.op)
        # Run the checks as simulator events, because the library may swallow an exception that is
        # raised in one of its tasks.
        try:
            response = await super()._call(request._replace(parse=lambda response: response))
        except RequestError as error:
            oracle.world.at(0, oracle.check_result, call, error)
            raise
        result, *_metadata = response
        oracle.world.at(0, oracle.check_result, call, result)
        return request.parse(response)


class Application:
    """A program that repeats `work` in `tasks` concurrent tasks while its process suffers faults.

    Setting `is_finishing` stops the faults. Each task then exits after its next successful
    iteration, which demonstrates liveness.
    """

    tasks = 1

    def __init__(self, oracle: Oracle, name: str) -> None:
        self.oracle = oracle
        self.world = oracle.world
        self.model = oracle.model
        self.counts = oracle.counts
        self.name = name
        self.rng = Random(f"{name} {self.world.seed}")
        self.is_finishing = False
        self._start_count = 0
        self._value_count = 0
        self._start()
        self._recover()

    async def work(self) -> bool:
        """Run one iteration, and return whether it succeeded."""
        raise NotImplementedError

    async def random_sleep(self, max_seconds: float) -> None:
        await asyncio.sleep(self.rng.uniform(0, 0.05 if self.is_finishing else max_seconds))

    def unique_value(self) -> bytes:
        self._value_count += 1
        return f"{self.name}/{self._value_count}".encode()

    @property
    def is_done(self) -> bool:
        return all(task.done() for task in self._tasks)

    def _start(self) -> None:
        self._start_count += 1
        name = f"{self.name}.{self._start_count}"
        rate = self.rng.choice((0.95, 1.0, 1.05))
        self.process = ClientProcess(
            self.world,
            name,
            client_class=CheckedClient,
            certificate=f"{name}:admin".encode(),
            clock_rate=rate,
        )
        self.kv = self.process.kv
        self.kv.oracle = self.oracle
        self.kv.timeout = self.rng.choice((2.0, 5.0))
        self.oracle.leases.clients.append(self.kv)
        self._tasks = [self.process.start(self._repeat()) for _ in range(self.tasks)]
        for task in self._tasks:
            # Re-raise a task's exception, so that it fails the simulation.
            task.add_done_callback(lambda done_task: done_task.cancelled() or done_task.result())

    async def _repeat(self) -> None:
        while True:
            await self.random_sleep(0.2)
            with suppress(*OUTAGE_ERRORS):
                if await self.work() and self.is_finishing:
                    return

    def _inject_fault(self) -> None:
        if self.is_finishing:
            return
        process = self.process
        duration_us = self.rng.randint(100, 4_000) * MS
        match self.rng.choice(_PROCESS_FAULTS):
            case "block":
                process.loop.block(duration_us)
            case "suspend":
                process.loop.suspend(duration_us)
            case "partition":
                process.partition()
            case "drop_replies":
                process.engine.can_receive = False
            case "delay_then_partition":
                direction = self.rng.choice(("reply_us", "reply_us", "request_us"))
                setattr(process.engine, direction, self.rng.randint(200, 900) * MS)
                self.world.after(duration_us // 3, process.partition)
            case "kill":
                process.kill()
                self._start()
        self.counts["client_faults"] += 1
        self.world.after(duration_us, self._recover)

    def _recover(self) -> None:
        engine = self.process.engine
        self.process.heal()
        latency_us = self.rng.choice((100, 1_000, 20_000))
        engine.request_us = latency_us
        engine.reply_us = latency_us
        self.world.after(self.rng.randint(500, 14_000) * MS, self._inject_fault)
