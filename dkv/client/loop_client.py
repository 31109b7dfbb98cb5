"""`LoopClient`: makes calls in an event loop. Leases and locks need this part of `AsyncClient`.

The asyncio loop watches the sockets' file descriptors and drives the engine. A ZeroMQ descriptor is
edge-triggered: after each wake-up the socket must be read until it is empty, and it must be read
again after sending.

Calls that are started in the same iteration of the loop are sent in one message at the end of that
iteration. There is no timer that waits for more calls.

The loop has only weak references to the client, so that a client that is no longer used is
collected and closed.
"""

import asyncio
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

import zmq

from dkv.client import calls
from dkv.client.async_methods import AsyncMethods
from dkv.client.calls import CallSpec, HasId
from dkv.client.engine import Engine, lease_clock
from dkv.client.grouping import Call, CallResult
from dkv.client.node_socket import NodeSocket
from dkv.errors import Code, Rejected, RequestError

T = TypeVar("T")


class LoopClient(AsyncMethods):
    """Drives an engine from the running event loop, as `SharedEngine` does from threads."""

    _clock = staticmethod(lease_clock)

    def _attach_engine(self, engine: Engine) -> None:
        self._engine = engine
        self._reset_state()

    def _reset_state(self) -> None:
        """Start without an event loop."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_us = 0
        self._is_flush_scheduled = False
        self._cleanups: dict[asyncio.Future[CallResult], None] = {}  # that are under way

    async def revoke(self, lease: HasId | int) -> int:
        """End a lease, and return the number of keys that were deleted. Raises `Rejected` with the
        code `NO_SUCH_LEASE` if it has ended before. The client goes on with this if the caller is
        cancelled."""
        request = calls.revoke(lease)
        future = self._start_cleanup(request)
        await asyncio.wait([future])
        return request.parse(future.result())

    async def _call(self, request: CallSpec[T]) -> T:
        call, future = self._begin(request)
        try:
            return request.parse(await future)
        except asyncio.CancelledError:
            self._engine.cancel(call)
            self._flush_soon()  # a poll is withdrawn
            raise

    async def _call_batch(self, requests: Sequence[CallSpec[T]]) -> Sequence[T]:
        return await asyncio.gather(*map(self._call, requests))

    def _start_cleanup(self, request: CallSpec[Any]) -> asyncio.Future[CallResult]:
        """Begin a call that belongs to no task, so that no cancellation withdraws it. Wait for it
        only with `asyncio.wait`, which does not pass a cancellation on."""
        _, future = self._begin(request)
        self._cleanups[future] = None
        future.add_done_callback(self._cleanups.pop)
        future.add_done_callback(asyncio.Future.exception)  # so that it is not logged
        return future

    def _begin(self, request: CallSpec[Any]) -> tuple[Call, asyncio.Future[CallResult]]:
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._bind_loop(loop)
        future: asyncio.Future[CallResult] = loop.create_future()

        def done(response: CallResult | None, error: RequestError | None) -> None:
            if future.done() or loop.is_closed():
                return  # the caller has been cancelled, or its loop has ended
            if error is not None:
                future.set_exception(error)
            else:
                assert response is not None
                future.set_result(response)

        engine = self._engine
        call = engine.call(request, self.timeout, done)
        engine.begin(call)
        if not self._is_flush_scheduled:
            self._flush_soon()
        return call, future

    def _bind_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Let this loop drive the engine from now on."""
        if self._loop is not None and self._loop is not loop:
            self._unbind_loop(self._loop)
        self._loop = loop

    def _unbind_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Give up the previous loop, which has ended, and the calls that were begun there."""
        if loop.is_running():
            message = "another event loop uses this AsyncClient, and is still running"
            raise Rejected(Code.LOST, f"{message}: make one for each loop")
        engine = self._engine
        engine.retries.fail_all("the event loop in which it was begun has ended")
        for connection in engine.connections.values():
            connection.stop_listening()
        engine.sockets_changed = True
        if self._timer is not None:
            self._timer.cancel()
        self._reset_state()

    def _register(self) -> None:
        """Start listening to new sockets, and read what has already arrived there."""
        self._engine.sockets_changed = False
        for endpoint_id, connection in self._engine.connections.items():
            if connection.unregister is None:
                connection.unregister = self._listen(endpoint_id, connection)
                self._engine.read_monitor(endpoint_id)

    def _listen(self, endpoint_id: int, connection: NodeSocket) -> Callable[[], None]:
        """Have the loop watch a connection. Returns a function that ends this."""
        loop = self._loop
        assert loop is not None
        descriptors = int(connection.socket.get(zmq.FD)), int(connection.monitor.get(zmq.FD))
        for descriptor, handler in zip(descriptors, (self._read, self._read_monitor), strict=True):
            loop.add_reader(descriptor, _call_weakly, weakref.WeakMethod(handler), endpoint_id)
        return partial(_stop_listening, loop, descriptors)

    def _read(self, endpoint_id: int) -> None:
        """Read replies, and schedule a flush. The tasks that get these replies run first, so the
        calls that they start are sent one iteration earlier than if `_call` scheduled the flush."""
        self._engine.read(endpoint_id)
        self._flush_soon()

    def _read_monitor(self, endpoint_id: int) -> None:
        self._engine.read_monitor(endpoint_id)
        self._schedule()

    def _flush_soon(self) -> None:
        """Flush at the end of this iteration of the loop, after the tasks have started their
        calls."""
        if not self._is_flush_scheduled and self._loop is not None:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        if self._engine.sockets_changed:
            self._register()
        self._engine.flush()
        self._schedule()

    def _on_timer(self) -> None:
        self._timer = None
        self._engine.run_timers()
        self._schedule()

    def _schedule(self) -> None:
        """After reading: connect to new nodes, schedule a flush, and set the timer if it must fire
        earlier. A timer that is too early stays: moving it after every answer would cost more."""
        engine = self._engine
        if engine.retries.discovered_addresses:
            engine.run_timers()
        if engine.retries.ready or engine.sockets_changed:
            self._flush_soon()
        wake_us = engine.wake_us()
        if wake_us is None or (self._timer is not None and self._timer_us <= wake_us):
            return
        if self._timer is not None:
            self._timer.cancel()
        if self._loop is not None:
            self._timer_us = wake_us
            delay_s = engine.time_until(wake_us) / 1_000_000
            self._timer = self._loop.call_later(
                delay_s, _call_weakly, weakref.WeakMethod(self._on_timer)
            )


def _call_weakly(method: "weakref.WeakMethod[Callable[..., None]]", *args: int) -> None:
    """Call a method of the client, unless the client was collected. The loop gets this function."""
    bound_method = method()
    if bound_method is not None:
        bound_method(*args)


def _stop_listening(loop: asyncio.AbstractEventLoop, descriptors: tuple[int, ...]) -> None:
    if not loop.is_closed():
        for descriptor in descriptors:
            loop.remove_reader(descriptor)
