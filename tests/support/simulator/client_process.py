"""A simulated process that runs the real client library against a simulated cluster.

Only sockets and clocks are simulated. `AsyncClient`, `RetryEngine`, watches, leases and locks are
the real implementations.

Example:
    with ClientProcess(world, "anna") as anna:
        lock = anna.kv.lock("job")
        permit = anna.run(lock.acquire())  # Runs the simulation until the call returns.
        anna.loop.suspend(30 * SECOND)

`world` is the simulated cluster, and an endpoint is the index of one of its nodes. `Engine` is the
client's I/O layer. Its `RetryEngine` chooses nodes and retries requests, without doing any I/O.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any, Self

from dkv._host.clock import WallClock
from dkv._limits import INT_MAX, MS, NEVER_US, SECOND
from dkv.client import AsyncClient
from dkv.client._connection_state import ConnectionMonitor
from dkv.client._engine.calls import LINEARIZABLE, CallSpec
from dkv.client._engine.core import closed_error
from dkv.client._engine.grouping import Call, DoneCallback
from dkv.client._engine.retries import RetryEngine
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import FromClient
from tests.support.simulator.uplink import Uplink
from tests.support.simulator.virtual_loop import VirtualLoop
from tests.support.simulator.world import EPOCH_MS, World

_RECONNECT_INTERVAL_US = 250 * MS  # How often the client detects closed connections and reconnects.


class SimulatedEngine:
    """Replaces the client's `Engine` with simulated connections that deliver frames in order.

    Requests are lost while `can_send` is false, and replies while `can_receive` is false. A
    connection that has lost a frame is reset once both are true again. `request_us` and `reply_us`
    are the one-way latencies, to which `distances_us` adds more for some nodes. With the
    probability `reply_loss`, a reply is dropped although its connection stays open, as when the
    node's send queue is full. The client can reach only `nodes`, or all if that is empty.
    """

    sockets_changed = False
    is_closed = False
    connections = True  # Stands in for the real engine's sockets. False once they are released.

    def __init__(
        self,
        world: World,
        loop: VirtualLoop,
        name: str,
        certificate: bytes,
        nodes: tuple[str, ...] = (),
    ) -> None:
        self._world = world
        self._nodes = nodes
        self._loop = loop
        self._name = name
        # The label in the seed is arbitrary, but changing it would alter every recorded run.
        rng = Random(f"core {world.seed} {name}")
        self.monitor = ConnectionMonitor(lambda: loop.now_us)
        self.retries = RetryEngine(
            [*world.names], self, rng, certificate=certificate, monitor=self.monitor
        )
        # Health checks send requests, which would alter every recorded run, so they are optional.
        self.checks_health = False
        self.can_send = True
        self.can_receive = True
        self.request_us = 200
        self.reply_us = 200
        self.distances_us: dict[str, int] = {}
        self.reply_loss = 0.0
        self.received_bytes = 0
        self.wall_offset_s = 0.0  # How far the process's wall clock is ahead.
        self.wall_clock = WallClock(
            lambda: EPOCH_MS / 1_000 + world.now_us / SECOND + self.wall_offset_s
        )
        self._links: dict[bool, Uplink] = {}  # For replies (True) and for requests, if limited.
        self.on_activity: Any = None  # Notifies the client that there may be requests to flush.
        # The incarnation (restart counter) of each endpoint's node, or 0 while disconnected.
        self._incarnations: dict[int, int] = {}
        self._broken: set[int] = set()  # The endpoints whose connections have lost a frame.
        # The arrival time of the latest frame, by endpoint and direction.
        self._arrivals: dict[tuple[int, bool], int] = {}
        world.at(0, self._update_connections)

    # -- the Engine interface ----------------------------------------------------------------------
    def call(self, request: CallSpec[Any], timeout_s: float, done: DoneCallback) -> Call:
        self.retries.now_us = self._loop.now_us
        timeout_us = int((request.timeout or timeout_s) * SECOND)
        return Call(
            request.op,
            done,
            self.retries.now_us + timeout_us,
            request.endpoint,
            request.kind,
            request.wait_us,
            timeout_us,
        )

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
        if self.checks_health and self.retries.health.due_us <= self._loop.now_us:
            self.retries.check_health()

    def wake_us(self) -> int | None:
        if self.checks_health and self.retries.health.due_us != NEVER_US:
            return min(self.retries.health.due_us, self.retries.wake_us or NEVER_US)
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
        self.can_send = False
        self.can_receive = False

    # -- connections -----------------------------------------------------------------------------
    def limit_link(self, bytes_per_s: int) -> None:
        """Limit the bandwidth of each direction, which all connections share."""
        self._links = {
            is_reply: Uplink(self._world, bytes_per_s, INT_MAX) for is_reply in (False, True)
        }

    def send(self, endpoint: int, frame: bytes) -> bool:
        if not self.can_send:
            self._broken.add(endpoint)
        if endpoint not in self._broken:
            deliver = partial(self._deliver, endpoint, self._incarnations[endpoint], frame)
            self._transmit(endpoint, len(frame), deliver, is_reply=False)
        return True

    def verify_server(self, endpoint: int, text: bytes) -> None:
        """Accept every node, because the simulator has no server certificates."""

    def reload_credentials(self) -> None:
        return None

    def close_connections(self) -> None:
        """Let each node see the connection close, after the requests that are in flight."""
        world = self._world
        for endpoint, node in enumerate(world.names):
            arrival_us = self._next_arrival_us(endpoint, is_reply=False)
            world.at(arrival_us, world.close_client_connection, node, self._routing_id(node))

    def _routing_id(self, node: str) -> bytes:
        return f"{self._name} {node}".encode()

    def _transmit(
        self, endpoint: int, size: int, deliver: Callable[[], None], *, is_reply: bool
    ) -> None:
        def propagate() -> None:
            self._world.at(self._next_arrival_us(endpoint, is_reply=is_reply), deliver)

        if self._links:
            self._links[is_reply].send(endpoint, size, propagate)
        else:
            propagate()

    def _next_arrival_us(self, endpoint: int, *, is_reply: bool) -> int:
        direction = endpoint, is_reply
        when_us = self._world.now_us + (self.reply_us if is_reply else self.request_us)
        when_us += self.distances_us.get(self._world.names[endpoint], 0)
        self._arrivals[direction] = max(self._arrivals.get(direction, 0), when_us)
        return self._arrivals[direction]

    def _deliver(self, endpoint: int, incarnation: int, frame: bytes) -> None:
        world = self._world
        node = self._world.names[endpoint]
        if world.nodes[node].incarnation == incarnation:
            routing_id = self._routing_id(node)
            world.connections[routing_id] = partial(self._on_reply, endpoint)
            world.deliver(node, Local.GATEWAY, FromClient(routing_id, self._name, frame))

    def _on_reply(self, endpoint: int, frame: bytes) -> None:
        if not self.can_receive:
            self._broken.add(endpoint)
        elif not self.reply_loss or self._world.rng.random() >= self.reply_loss:
            self.received_bytes += len(frame)
            deliver = partial(self._call_in_loop, self.retries.received, endpoint, frame)
            self._transmit(endpoint, len(frame), deliver, is_reply=True)

    def _update_connections(self) -> None:
        for endpoint, name in enumerate(self._world.names):
            if endpoint not in self.retries.nodes.endpoints:
                self.retries.add_endpoint(name)
            node = self._world.nodes[name]
            # A node's `actors` are None while the node is down.
            is_reachable = node.actors and name in (self._nodes or self._world.names)
            incarnation = node.incarnation if is_reachable else 0
            old_incarnation = self._incarnations.get(endpoint, 0)
            if incarnation != old_incarnation or (
                endpoint in self._broken and self.can_send and self.can_receive
            ):
                self._broken.discard(endpoint)
                self._incarnations[endpoint] = incarnation
                if old_incarnation:
                    self._call_in_loop(
                        self.retries.disconnected, endpoint, "the connection was closed"
                    )
                if incarnation:
                    self._call_in_loop(self.retries.connected, endpoint)
        if not self._loop.is_closed():
            self._world.after(_RECONNECT_INTERVAL_US, self._update_connections)

    def _call_in_loop(self, method: Any, *args: Any) -> None:
        """Call a method of the `RetryEngine` from the process's event loop."""

        def invoke() -> None:
            self.retries.now_us = self._loop.now_us
            method(*args)
            self.on_activity()

        self._loop.call_soon(invoke)


class ClientProcess:
    """A client process that can be paused, partitioned and killed.

    `kv` is the client, an instance of `client_class`. `clock_rate` is the speed of the clock that
    times its leases. That clock keeps running while the process is suspended. If `nodes` are
    given, the process cannot reach any others.
    """

    def __init__(
        self,
        world: World,
        name: str,
        *,
        client_class: type[AsyncClient] = AsyncClient,
        certificate: bytes = b"",
        clock_rate: float = 1.0,
        nodes: tuple[str, ...] = (),
    ) -> None:
        self._world = world
        self.loop = VirtualLoop(world)  # It does no I/O.
        self.engine = SimulatedEngine(world, self.loop, name, certificate, nodes)
        self.kv: Any = client_class._from_engine(self.engine, 5.0, LINEARIZABLE)
        driver = self.kv._driver
        self.kv._rng = driver.rng = Random(f"leases {world.seed} {name}")
        # The real host name and process id would differ between runs of the same seed.
        driver.describe_holder = lambda: name
        driver.clock = lambda: world.now_us * clock_rate / SECOND
        self.engine.on_activity = driver._flush_soon

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.kill()

    def start[T](self, awaitable: Awaitable[T]) -> asyncio.Future[T]:
        return asyncio.ensure_future(awaitable, loop=self.loop)

    def run[T](self, awaitable: Awaitable[T], within_us: int = 30 * SECOND) -> T:
        """Run the simulation until a coroutine or task completes, and return its result."""
        task = self.start(awaitable)
        self._world.run_until(task.done, within_us)
        return task.result()

    def partition(self) -> None:
        self.engine.can_send = False
        self.engine.can_receive = False

    def heal(self) -> None:
        self.engine.can_send = True
        self.engine.can_receive = True

    def kill(self) -> None:
        """Kill the process without letting it send anything more."""
        self.partition()
        self.loop.close()
