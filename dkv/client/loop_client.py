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
from dkv.client.grouping import Answer, Call
from dkv.client.node_socket import NodeSocket
from dkv.errors import Code, Rejected, RequestError

T = TypeVar("T")


class LoopClient(AsyncMethods):
    """Drives an engine from the running event loop, as `SharedEngine` does from threads."""

    _clock = staticmethod(lease_clock)

    def _drive(self, engine: Engine) -> None:
        self._engine = engine
        self._begin_anew()

    def _begin_anew(self) -> None:
        """Start without an event loop."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_us = 0
        self._flushing = False
        self._clean_ups: dict[asyncio.Future[Answer], None] = {}  # that are under way

    async def revoke(self, lease: HasId | int) -> int:
        """End a lease, and return the number of keys that were deleted. Raises `Rejected` with the
        code `NO_SUCH_LEASE` if it has ended before. The client goes on with this if the caller is
        cancelled."""
        request = calls.revoke(lease)
        outcome = self._clean_up(request)
        await asyncio.wait([outcome])
        return request.read(outcome.result())

    async def _do(self, request: CallSpec[T]) -> T:
        call, outcome = self._begin(request)
        try:
            return request.read(await outcome)
        except asyncio.CancelledError:
            self._engine.cancel(call)
            self._flush_soon()  # a poll is withdrawn
            raise

    async def _do_together(self, requests: Sequence[CallSpec[T]]) -> Sequence[T]:
        return await asyncio.gather(*map(self._do, requests))

    def _clean_up(self, request: CallSpec[Any]) -> asyncio.Future[Answer]:
        """Begin a call that belongs to no task, so that no cancellation withdraws it. Wait for it
        only with `asyncio.wait`, which does not pass a cancellation on."""
        _call, outcome = self._begin(request)
        self._clean_ups[outcome] = None
        outcome.add_done_callback(self._clean_ups.pop)
        outcome.add_done_callback(asyncio.Future.exception)  # so that it is not logged
        return outcome

    def _begin(self, request: CallSpec[Any]) -> tuple[Call, asyncio.Future[Answer]]:
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._enter(loop)
        outcome: asyncio.Future[Answer] = loop.create_future()

        def done(answer: Answer | None, error: RequestError | None) -> None:
            if outcome.done() or loop.is_closed():
                return  # the caller has been cancelled, or its loop has ended
            if error is not None:
                outcome.set_exception(error)
            else:
                assert answer is not None
                outcome.set_result(answer)

        engine = self._engine
        call = engine.call(request, self.timeout, done)
        engine.begin(call)
        if not self._flushing:
            self._flush_soon()
        return call, outcome

    def _enter(self, loop: asyncio.AbstractEventLoop) -> None:
        """Let this loop drive the engine from now on."""
        if self._loop is not None and self._loop is not loop:
            self._leave_loop(self._loop)
        self._loop = loop

    def _leave_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Give up the previous loop, which has ended, and the calls that were begun there."""
        if loop.is_running():
            message = "another event loop uses this AsyncClient, and is still running"
            raise Rejected(Code.LOST, f"{message}: make one for each loop")
        engine = self._engine
        engine.core.end("the event loop in which it was begun has ended")
        for connection in engine.connections.values():
            connection.stop_listening()
        engine.is_changed = True
        if self._timer is not None:
            self._timer.cancel()
        self._begin_anew()

    def _register(self) -> None:
        """Start listening to new sockets, and read what has already arrived there."""
        self._engine.is_changed = False
        for number, connection in self._engine.connections.items():
            if connection.listener is None:
                connection.listener = self._listen(number, connection)
                self._engine.read_monitor(number)

    def _listen(self, number: int, connection: NodeSocket) -> Callable[[], None]:
        """Have the loop watch a connection. Returns a function that ends this."""
        loop = self._loop
        assert loop is not None
        descriptors = int(connection.socket.get(zmq.FD)), int(connection.monitor.get(zmq.FD))
        for descriptor, woken in zip(descriptors, (self._read, self._read_monitor), strict=True):
            loop.add_reader(descriptor, _call, weakref.WeakMethod(woken), number)
        return partial(_stop_listening, loop, descriptors)

    def _read(self, number: int) -> None:
        """Read replies, and schedule a flush. The tasks that get these replies run first, so the
        calls that they start are sent one iteration earlier than if `_do` scheduled the flush."""
        self._engine.read(number)
        self._flush_soon()

    def _read_monitor(self, number: int) -> None:
        self._engine.read_monitor(number)
        self._schedule()

    def _flush_soon(self) -> None:
        """Flush at the end of this iteration of the loop, after the tasks have started their
        calls."""
        if not self._flushing and self._loop is not None:
            self._flushing = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        if self._engine.is_changed:
            self._register()
        self._engine.flush()
        self._schedule()

    def _tick(self) -> None:
        self._timer = None
        self._engine.tick()
        self._schedule()

    def _schedule(self) -> None:
        """After reading: connect to new nodes, schedule a flush, and set the timer if it must fire
        earlier. A timer that is too early stays: moving it after every answer would cost more."""
        engine = self._engine
        if engine.core.found:
            engine.tick()
        if engine.core.ready or engine.is_changed:
            self._flush_soon()
        wake_us = engine.wake_us()
        if wake_us is None or (self._timer is not None and self._timer_us <= wake_us):
            return
        if self._timer is not None:
            self._timer.cancel()
        if self._loop is not None:
            self._timer_us = wake_us
            delay_s = engine.time_until(wake_us) / 1_000_000
            self._timer = self._loop.call_later(delay_s, _call, weakref.WeakMethod(self._tick))


def _call(method: "weakref.WeakMethod[Callable[..., None]]", *numbers: int) -> None:
    """Call a method of the client, unless the client was collected. The loop gets this function."""
    alive = method()
    if alive is not None:
        alive(*numbers)


def _stop_listening(loop: asyncio.AbstractEventLoop, descriptors: tuple[int, ...]) -> None:
    if not loop.is_closed():
        for descriptor in descriptors:
            loop.remove_reader(descriptor)
