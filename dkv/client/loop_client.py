"""`LoopClient`: the base class of `AsyncClient`, which executes calls in an asyncio event loop.

The engine (`engine.py`) is the client's non-blocking core, which holds its sockets and pending
calls. The loop polls the sockets' file descriptors and drives the engine. A ZeroMQ descriptor is
edge-triggered, so its socket must be drained after every wakeup and after every send.

Calls that start in the same loop iteration are batched and sent together in a flush right after it.
No timer delays a batch to wait for more calls.

The loop holds only weak references to the client, so an unused client is garbage collected, which
closes its sockets.
"""

import asyncio
import sys
import weakref
from _thread import RLock
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import zmq

from dkv.client.async_methods import AsyncMethods
from dkv.client.concurrency.forks import notice_fork
from dkv.client.concurrency.loop_owner import LoopOwner
from dkv.client.concurrency.loop_readers import LoopReaders
from dkv.client.connection_state import ClientRetryLog
from dkv.client.engine import calls
from dkv.client.engine.calls import CallSpec, HasId
from dkv.client.engine.core import Engine
from dkv.client.engine.grouping import Call, CallResult, DoneCallback, PushCallback
from dkv.client.engine.node_socket import NodeSocket
from dkv.client.tracing import TRACING_API, active_spans
from dkv.errors import RequestError
from dkv.host.clock import lease_clock

if TYPE_CHECKING:
    from dkv.client.spans import Spans

T = TypeVar("T")


class LoopClient(AsyncMethods):
    """Drives an engine from the running event loop, as `SharedEngine` does from threads."""

    # The clock against which the client measures the remaining TTL of its leases.
    _clock = staticmethod(lease_clock)

    def _attach_engine(self, engine: Engine) -> None:
        self._engine = engine
        # Serializes the changes of `_loop`.
        self._loop_mutex = RLock()
        self._reset_state()

    def _reset_state(self) -> None:
        """Start without an event loop."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_us = 0
        self._scheduled_flush: asyncio.Handle | None = None
        # An ordered set of the in-flight calls from `_start_cleanup`.
        self._cleanups: dict[asyncio.Future[CallResult], None] = {}

    async def lease_revoke(self, lease: HasId | int, *, timeout: float | None = None) -> int:
        """Revoke a lease and delete its keys. This continues even if the caller is cancelled.

        Args:
            lease: The lease or its id.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The number of deleted keys.

        Raises:
            Rejected: The lease does not exist (code `LEASE_NOT_FOUND`).
        """
        request = calls.lease_revoke(lease)
        if timeout is not None:
            request = request.with_timeout(timeout)
        future = self._start_cleanup(request)
        await asyncio.wait([future])
        return request.parse(future.result())

    async def _call(self, request: CallSpec[T], timeout: float | None = None) -> T:
        if timeout is not None:
            request = request.with_timeout(timeout)
        call, future = self._begin(request)
        if TRACING_API in sys.modules and (spans := active_spans()):
            self._trace(spans, call, future)
        try:
            return request.parse(await future)
        except asyncio.CancelledError:
            # If another loop has taken over, the call has failed, and the engine is off limits.
            if future.get_loop() is self._loop:
                self._cancel_call(call)
            raise

    def _trace(self, spans: "Spans", call: Call, future: asyncio.Future[CallResult]) -> None:
        """Start a span that ends when the call completes or is cancelled."""
        span = spans.start(call.name)

        def end(_future: object) -> None:
            error = asyncio.CancelledError() if future.cancelled() else future.exception()
            if error is None:
                spans.set_server(span, future.result(), self._engine.retries.nodes)
            spans.end(span, error)

        future.add_done_callback(end)

    def _cancel_call(self, call: Call) -> None:
        notice_fork()
        self._engine.cancel(call)
        # Cancelling a watch's long poll queues a request to withdraw it from the node.
        self._flush_soon()

    def _refresh_members(self) -> None:
        self._engine.run_timers()  # Updates the engine's clock.
        self._engine.retries.refresh_members()
        self._flush_soon()

    async def _call_batch(
        self, requests: Sequence[CallSpec[T]], timeout: float | None
    ) -> Sequence[T | RequestError]:
        return await asyncio.gather(*(self._try_call(request, timeout) for request in requests))

    def _create_retry_log(self, action: str) -> ClientRetryLog:
        """Return the log for a loop that retries `action` without a deadline."""
        return ClientRetryLog(action, self._clock, self._engine.monitor)

    def _start_cleanup(self, request: CallSpec[Any]) -> asyncio.Future[CallResult]:
        """Start a call that belongs to no task, so that cancelling a task does not abort it.

        Wait for the future only with `asyncio.wait`, which does not propagate cancellation.
        """
        call, future = self._begin(request)
        if spans := active_spans():
            self._trace(spans, call, future)
        self._cleanups[future] = None
        future.add_done_callback(self._cleanups.pop)
        # Retrieve the exception, or asyncio would log it if nobody awaits the future.
        future.add_done_callback(asyncio.Future.exception)
        return future

    def _begin(self, request: CallSpec[Any]) -> tuple[Call, asyncio.Future[CallResult]]:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[CallResult] = loop.create_future()

        def done(response: CallResult | None, error: RequestError | None) -> None:
            if future.done() or loop.is_closed():
                # The caller was cancelled, or its event loop was closed.
                return
            if error is not None:
                future.set_exception(error)
            else:
                assert response is not None
                future.set_result(response)

        return self._start_call(request, done), future

    def _start_call(
        self, request: CallSpec[Any], done: DoneCallback, on_push: PushCallback | None = None
    ) -> Call:
        """Queue a call for the next flush. See `Call` for the callbacks."""
        self.claim_loop()
        engine = self._engine
        call = engine.call(request, self.timeout, done)
        call.on_push = on_push
        engine.begin(call)
        if self._scheduled_flush is None:
            self._flush_soon()
        return call

    def claim_loop(self) -> None:
        """Reserve the client for the running event loop, as every request does.

        Watches, leases and recipes call this before they change any state. No other thread can then
        use them or the client until this loop is closed.

        Raises:
            Rejected: Another event loop is using the client.

        :meta private:
        """
        notice_fork()
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            with self._loop_mutex:
                if self._loop is not None:
                    self._loop_owner.check_finished()
                    self._unbind_loop()
                self._bind_loop(loop)

    def _bind_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Let this loop drive the engine from now on."""
        self._loop_owner: LoopOwner = LoopOwner(loop)
        self._readers = LoopReaders(loop)
        self._engine.monitor.loop_engine_id = id(self._engine)
        self._loop = loop

    def _unbind_loop(self) -> None:
        """Detach from the previous event loop, and fail the calls that were started in it."""
        engine = self._engine
        engine.retries.fail_all("the event loop that started this request has stopped")
        for connection in engine.connections.values():
            connection.stop_listening()
        engine.sockets_changed = True
        for handle in filter(None, (self._timer, self._scheduled_flush)):
            handle.cancel()
        self._reset_state()

    def _register(self) -> None:
        """Start listening to new sockets, and read what has already arrived there."""
        self._engine.sockets_changed = False
        for endpoint_id, connection in self._engine.connections.items():
            if connection.unregister is None:
                connection.unregister = self._listen(endpoint_id, connection)
                self._engine.read_monitor(endpoint_id)

    def _listen(self, endpoint_id: int, connection: NodeSocket) -> Callable[[], None]:
        """Add a connection's descriptors to the loop, and return a function that removes them."""
        # The monitor is ZeroMQ's socket for a connection's connect and disconnect events.
        descriptors = int(connection.socket.get(zmq.FD)), int(connection.monitor.get(zmq.FD))
        for descriptor, handler in zip(descriptors, (self._read, self._read_monitor), strict=True):
            callback = partial(_call_weakly, weakref.WeakMethod(handler), endpoint_id)
            self._readers.add(descriptor, callback)
        return partial(self._readers.remove, *descriptors)

    def _read(self, endpoint_id: int) -> None:
        """Read replies, and schedule a flush.

        The replies wake tasks, which often start their next calls at once. A flush that is
        scheduled now runs right after those tasks, and sends their calls. If the tasks had to
        schedule it, it would run one loop iteration later. Pushed events complete no request, and
        are rarely followed by a call, so they do not cause a flush.
        """
        retries = self._engine.retries
        pending_groups = retries.group_count
        self._engine.read(endpoint_id)
        if retries.group_count == pending_groups:
            self._schedule()
        else:
            self._flush_soon()

    def _read_monitor(self, endpoint_id: int) -> None:
        self._engine.read_monitor(endpoint_id)
        self._schedule()

    def _flush_soon(self) -> None:
        """Schedule a flush for after the runnable tasks have started their calls."""
        if self._scheduled_flush is None and self._loop is not None:
            self._scheduled_flush = self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        notice_fork()
        self._scheduled_flush = None
        if self._engine.sockets_changed:
            self._register()
        self._engine.flush()
        self._schedule()

    def _on_timer(self) -> None:
        self._timer = None
        self._engine.run_timers()
        self._schedule()

    def _schedule(self) -> None:
        """Connect to discovered nodes, schedule a flush if needed, and update the timer.

        The timer is only ever moved to an earlier time. An occasional needless wakeup is cheaper
        than rescheduling the timer after every response.
        """
        engine = self._engine
        # `retries` routes all calls, including first attempts. Its `ready` holds those to send
        # next. It learns of new nodes from member lists, and `run_timers` connects to them.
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
    """Call a weakly referenced method, unless its object has been garbage collected."""
    notice_fork()  # A child may run the loop that it has inherited.
    bound_method = method()
    if bound_method is not None:
        bound_method(*args)
