"""The base class of simulated applications, whose processes hang, disconnect and restart.

The oracle compares every result with a reference model of the store. `world` is the simulated
cluster.

A process's `engine` is its simulated connection, with the latencies `request_us` and `reply_us`.
"""

import asyncio
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

from msgspec.structs import replace

from dkv._errors import RequestError, Unavailable, Uncertain
from dkv._limits import KIB, MS
from dkv._protocol.ops import explicit_arguments, operation
from dkv._protocol.results import WatchResult
from dkv.client import AsyncClient
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.grouping import Call, CallResult, DoneCallback, PushCallback
from dkv.client._loop_driver import LoopDriver
from tests.support.protocol.access import grant_op
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.randomized.checks.oracle import Oracle

# `Uncertain` means that a write may or may not have been applied.
OUTAGE_ERRORS = Unavailable, Uncertain
# "block" stops the event loop, and "suspend" also stops the loop's clock.
_PROCESS_FAULTS = ("block", "suspend", "partition", "drop_replies", "delay_then_partition", "kill")
# Each process has its own principal, because a killed process still occupies a session.
_RESTRICTED_PRINCIPALS = 8
_PUSH_COPIES = (0, 1, 1, 1, 1, 2)  # How often a push arrives if the client `loses_pushes`.


class _CheckedDriver(LoopDriver):
    """A driver that reports every call and its result to the `Oracle`."""

    oracle: Oracle
    loses_pushes = False

    def start_call(
        self, request: CallSpec[Any], done: DoneCallback, on_push: PushCallback | None = None
    ) -> Call:
        if request.op[0] != "watch":
            return super().start_call(request, done, on_push)
        arguments = explicit_arguments(request.op)
        # Small limits make some watch responses end in the middle of a revision.
        arguments["limit"] = self.rng.choice((None, None, None, 1, 3))
        if "credit" in arguments:
            arguments["credit"] = self.rng.choice((arguments["credit"], KIB))
        request = replace(request, op=operation("watch", **arguments))
        oracle = self.oracle
        report = partial(oracle.world.at, 0, oracle.check_result, oracle.record_call(request.op))

        def check_outcome(response: CallResult | None, error: RequestError | None) -> None:
            report(response.result if response else error)
            done(response, error)

        def check_push(response: CallResult) -> bool:
            """Report a push, and sometimes lose or duplicate it."""
            assert on_push is not None
            if not WatchResult(*response.result).more:
                return on_push(response)
            report(response.result)
            copies = self.rng.choice(_PUSH_COPIES) if self.loses_pushes else 1
            oracle.counts["pushes" if copies else "pushes_lost"] += 1
            for _ in range(copies):
                if call.done is not None:
                    on_push(response)
            return True

        call = super().start_call(request, check_outcome, check_push if on_push else None)
        return call

    async def call(self, request: CallSpec[Any], timeout: float | None) -> Any:
        if request.op[0] == "watch":
            # `start_call` reports watches, which may have several responses.
            return await super().call(request, timeout)
        oracle = self.oracle
        call = self.oracle.record_call(request.op)
        # Run the checks as simulator events, because the library may swallow an exception that is
        # raised in one of its tasks.
        try:
            response = await super().call(
                replace(request, parse=lambda response: response), timeout
            )
        except RequestError as error:
            oracle.world.at(0, oracle.check_result, call, error)
            raise
        oracle.world.at(0, oracle.check_result, call, response.result)
        return request.parse(response)


class CheckedClient(AsyncClient):
    _driver_class = _CheckedDriver


class Application:
    """A program that repeats `work` in `tasks` concurrent tasks while its process suffers faults.

    Setting `is_finishing` stops the faults. Each task then exits after its next successful
    iteration, which demonstrates liveness.
    """

    tasks = 1
    role = "admin"
    prefix = b""  # If set, the application needs no other keys, and may be restricted to these.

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
        self.is_restricted = bool(self.prefix) and self.world.production.restricts_users
        if self.is_restricted:
            self._grant_prefix()
        self._start()
        self._recover()

    async def work(self) -> bool:
        """Run one iteration, and return whether it succeeded."""
        raise NotImplementedError

    def finish(self) -> None:
        """Clean up and run final checks, once all applications are done."""

    async def random_sleep(self, max_seconds: float) -> None:
        await asyncio.sleep(self.rng.uniform(0, 0.05 if self.is_finishing else max_seconds))

    def unique_value(self) -> bytes:
        self._value_count += 1
        return f"{self.name}/{self._value_count}".encode()

    @property
    def is_done(self) -> bool:
        return all(task.done() for task in self._tasks)

    def _grant_prefix(self) -> None:
        grants = [
            grant_op(f"{self.name}.{number}", self.prefix, write=True)
            for number in range(_RESTRICTED_PRINCIPALS)
        ]
        outcomes = self.world.call_many(self.world.names[0], *grants)
        assert all(outcome.ok for outcome in outcomes), outcomes

    def _start(self) -> None:
        self._start_count += 1
        name = f"{self.name}.{self._start_count}"
        certificate = f"{name}:{self.role}"
        if self.is_restricted:
            certificate = f"{self.name}.{self._start_count % _RESTRICTED_PRINCIPALS}:none"
        rate = self.rng.choice((0.95, 1.0, 1.05))
        self.process = ClientProcess(
            self.world,
            name,
            client_class=CheckedClient,
            certificate=certificate.encode(),
            clock_rate=rate,
        )
        self.kv = self.process.kv
        self.kv._driver.oracle = self.oracle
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
