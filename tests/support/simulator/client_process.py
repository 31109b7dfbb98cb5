"""A process that uses the real client library in a simulated world.

    with ClientProcess(world, "anna") as anna:
        lock = anna.kv.lock("job")
        token = anna.run(lock.acquire())      # the world runs until it returns
        anna.loop.suspend(30 * SECOND)

Only the engine's sockets and the clocks are simulated. `AsyncClient`, `RetryEngine`, watches, leases and
locks are the real ones.
"""

import asyncio
from collections.abc import Awaitable
from functools import partial
from random import Random
from typing import Any, Self, TypeVar

from dkv.client import AsyncClient
from dkv.client.calls import CONSISTENCY_LEVELS, CallSpec
from dkv.client.engine import closed_error
from dkv.client.grouping import Call, DoneCallback
from dkv.client.retries import RetryEngine
from dkv.limits import MS, SECOND
from dkv.messages.address import Local
from dkv.messages.messages import FromClient
from tests.support.simulator.virtual_loop import VirtualLoop
from tests.support.simulator.world import World

T = TypeVar("T")
_LOOK_US = 250 * MS  # how often it notices that connections have ended, and makes new ones


class SimulatedEngine:
    """Stands for `Engine` and its connections, which keep the order of their frames.

    While `sends` or `hears` is false, requests or replies are lost. A connection that has lost a
    frame ends when both are true again. `request_us` and `reply_us` are the times that they
    travel."""

    sockets_changed = is_closed = False
    connections = True

    def __init__(self, world: World, loop: VirtualLoop, name: str, certificate: bytes) -> None:
        self._world = world
        self._loop = loop
        self._name = name
        rng = Random(f"core {world.seed} {name}")
        self.retries = RetryEngine([*world.names], self, rng, certificate=certificate)
        self.can_send = self.can_receive = True
        self.request_us = self.reply_us = 200
        self.on_activity: Any = None  # tells the driver that the core may have something to send
        self._lives: dict[int, int] = {}  # endpoint → life of the node that it is connected to
        self._broken: set[int] = set()
        self._arrivals: dict[tuple[int, bool], int] = {}  # of the last frame in each direction
        world.at(0, self._look)

    # -- for the driver --------------------------------------------------------------------------
    def call(self, request: CallSpec[Any], timeout_s: float, done: DoneCallback) -> Call:
        self.retries.now_us = self._loop.now_us
        return Call(request.op, done, self.retries.now_us + int(timeout_s * SECOND), *request[2:5])

    def begin(self, call: Call) -> None:
        if not self.is_closed:
            self.retries.begin(call)
        elif call.done is not None:
            call.done(None, closed_error())

    def cancel(self, call: Call) -> None:
        self.retries.cancel(call)

    def flush(self) -> None:
        self.retries.flush()

    def run_timers(self) -> None:
        self.retries.now_us = self._loop.now_us
        self.retries.discovered_addresses = []
        self.retries.run_timers()

    def wake_us(self) -> int | None:
        return self.retries.wake_us

    def time_until(self, wake_us: int) -> int:
        return max(wake_us - self._loop.now_us, 0)

    def after_fork(self) -> None:
        pass

    def shut_down(self) -> None:
        self.is_closed = True
        self.retries.fail_all("the client is closed", permanent=True)

    def close_session(self, done: DoneCallback) -> None:
        if not self.retries.close_session(done, 500 * MS):
            done(None, None)

    def release(self) -> None:
        self.connections = False
        self.can_send = self.can_receive = False

    # -- connections -----------------------------------------------------------------------------
    def send(self, endpoint: int, frame: bytes) -> bool:
        if not self.can_send:
            self._broken.add(endpoint)
        if endpoint not in self._broken:
            arrival_us = self._arrival(endpoint, is_reply=False)
            self._world.at(arrival_us, self._deliver, endpoint, self._lives[endpoint], frame)
        return True

    def reload_credentials(self) -> None:
        return None

    def _arrival(self, endpoint: int, *, is_reply: bool) -> int:
        way = endpoint, is_reply
        when_us = self._world.now_us + (self.reply_us if is_reply else self.request_us)
        self._arrivals[way] = max(self._arrivals.get(way, 0), when_us)
        return self._arrivals[way]

    def _deliver(self, endpoint: int, life: int, frame: bytes) -> None:
        world = self._world
        node = self._world.names[endpoint]
        if world.nodes[node].incarnation == life:
            routing_id = f"{self._name} {node}".encode()
            world.connections[routing_id] = partial(self._replied, endpoint)
            world.deliver(node, Local.GATEWAY, FromClient(routing_id, self._name, frame))

    def _replied(self, endpoint: int, frame: bytes) -> None:
        if not self.can_receive:
            self._broken.add(endpoint)
        else:
            arrival_us = self._arrival(endpoint, is_reply=True)
            self._world.at(arrival_us, self._tell, self.retries.received, endpoint, frame)

    def _look(self) -> None:
        for endpoint, name in enumerate(self._world.names):
            if endpoint not in self.retries.nodes.endpoints:
                self.retries.add_endpoint(name)
            node = self._world.nodes[name]
            life = node.incarnation if node.actors else 0
            before = self._lives.get(endpoint, 0)
            if life != before or (endpoint in self._broken and self.can_send and self.can_receive):
                self._broken.discard(endpoint)
                self._lives[endpoint] = life
                if before:
                    self._tell(self.retries.disconnected, endpoint, "the connection has ended")
                if life:
                    self._tell(self.retries.connected, endpoint)
        if not self._loop.is_closed():
            self._world.after(_LOOK_US, self._look)

    def _tell(self, method: Any, *values: Any) -> None:
        """Call a method of the core when the process runs."""

        def tell() -> None:
            self.retries.now_us = self._loop.now_us
            method(*values)
            self.on_activity()

        self._loop.call_soon(tell)


class ClientProcess:
    """`kv` is its client, of the class `kind`. `clock_rate` is the speed of the clock by which it
    judges its leases. That clock goes on while the process is suspended."""

    def __init__(
        self,
        world: World,
        name: str,
        *,
        kind: type[AsyncClient] = AsyncClient,
        certificate: bytes = b"",
        clock_rate: float = 1.0,
    ) -> None:
        self._world = world
        self.loop = VirtualLoop(world)
        self.engine = SimulatedEngine(world, self.loop, name, certificate)
        self.kv: Any = kind._from_engine(self.engine)  # type: ignore[arg-type]
        self.kv.timeout = 5.0
        self.kv.consistency = CONSISTENCY_LEVELS[0]
        self.kv._rng = Random(f"leases {world.seed} {name}")
        self.kv._clock = lambda: world.now_us * clock_rate / SECOND
        self.engine.on_activity = self.kv._flush_soon

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.kill()

    def start(self, work: Awaitable[T]) -> asyncio.Future[T]:
        return asyncio.ensure_future(work, loop=self.loop)

    def run(self, work: Awaitable[T], within_us: int = 30 * SECOND) -> T:
        """Run the world until a coroutine or task of this process ends, and return its result."""
        task = self.start(work)
        self._world.run_until(task.done, within_us)
        return task.result()

    def partition(self) -> None:
        self.engine.can_send = self.engine.can_receive = False

    def heal(self) -> None:
        self.engine.can_send = self.engine.can_receive = True

    def kill(self) -> None:
        """End the process. It sends nothing more."""
        self.partition()
        self.loop.close()
