"""`LoopDriver`: executes an `AsyncClient`'s calls and background work in an asyncio event loop.

The loop polls the file descriptors of the engine's sockets. A ZeroMQ descriptor is edge-triggered,
so its socket must be drained after every wakeup and after every send.

Calls that start in the same loop iteration are batched and sent together in a flush right after it.
No timer delays a batch to wait for more calls.

The loop holds only weak references to the driver, so an unused client is garbage collected, which
closes its sockets.
"""

import asyncio
import sys
import weakref
from _thread import RLock
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from random import Random, SystemRandom
from typing import Any

import zmq

from dkv._compat import timers
from dkv._compat.forks import keep_for_parent, notice_fork, register_fork_handler
from dkv._compat.process_identity import describe_process
from dkv._errors import Rejected, RequestError
from dkv._host.clock import WallClock, lease_clock
from dkv.client._concurrency.callbacks import INFO
from dkv.client._concurrency.loop_owner import LoopOwner
from dkv.client._concurrency.loop_readers import LoopReaders
from dkv.client._concurrency.tasks import start_task
from dkv.client._connection_state import ClientRetryLog
from dkv.client._engine import calls
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.core import Engine, closed_error
from dkv.client._engine.early_read import EarlyRead
from dkv.client._engine.grouping import Call, CallResult, DoneCallback, PushCallback
from dkv.client._engine.node_socket import NodeSocket
from dkv.client._tracing import TRACING_API, active_spans, background_work
lazy from dkv.client._spans import Spans

# How long `close` waits at each of its steps: for cancelled tasks, for pending cleanups such as
# lease revocations, and for the session to close.
_CLOSE_TIMEOUT_S = 1.0


class LoopDriver:
    """Drives an engine from the running event loop, as `SharedEngine` does from threads.

    Its public members are all that leases, locks and watches need besides the client's requests.

    Attributes:
        timeout: The default timeout of a call, in seconds.
        clock: Returns the seconds against which the remaining TTL of a lease is measured.
        rng: The source of lease ids and jitter.
        describe_holder: Returns the value of a lock or claim for which the caller has given none.
        loop: The event loop that uses the client, or did so last.
        leases: The leases that the client renews, each with a function that marks it as lost. That
            function takes the reason and a log level.
        cleanups: An ordered set of the calls from `start_cleanup` that are in flight.
    """

    def __init__(self, engine: Engine, timeout: float) -> None:
        self.timeout = timeout
        self.clock: Callable[[], float] = lease_clock
        # `SystemRandom` has no state, so a forked child does not repeat its parent's ids.
        self.rng: Random = SystemRandom()
        self.describe_holder: Callable[[], str] = describe_process
        self.leases: dict[Any, Callable[[str, int], None]] = {}
        self._engine = engine
        # Serializes the changes of `loop`.
        self._loop_mutex = RLock()
        # An ordered set of the running tasks from `create_task`.
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._skipped_s = 0.0
        self._reset_state()
        register_fork_handler(self)

    def _reset_state(self) -> None:
        """Start without an event loop."""
        self.loop: asyncio.AbstractEventLoop | None = None
        self._timer: timers.Timer | None = None
        self._timer_us = 0
        self._scheduled_flush: asyncio.Handle | None = None
        self.cleanups: dict[asyncio.Future[CallResult], None] = {}
        self._closing: asyncio.Task[None] | None = None

    def after_fork(self) -> None:
        """Discard the parent's connections, leases and tasks in a forked child."""
        # Keep these objects alive, because their finalizers would disturb the parent process.
        keep_for_parent(self._engine.retries, self.leases.copy(), self._tasks, self._closing)
        self._loop_mutex = RLock()
        self._tasks = {}
        self.leases.clear()
        self._engine.after_fork()
        self._reset_state()

    # -- calls -----------------------------------------------------------------------------------
    async def call[T](self, request: CallSpec[T], timeout: float | None) -> T:
        """Make one call, and return its result. Cancelling the caller cancels the call."""
        if timeout is not None:
            request = request.with_timeout(timeout)
        call, future = self._begin(request)
        if TRACING_API in sys.modules and (spans := active_spans()):
            self._trace(spans, call, future)
        try:
            return request.parse(await future)
        except asyncio.CancelledError:
            # If another loop has taken over, the call has failed, and the engine is off limits.
            if future.get_loop() is self.loop:
                self.cancel_call(call)
            raise
        finally:
            # An error's traceback holds this frame. A cycle would keep its callers' frames alive.
            del call, future

    def _trace(self, spans: Spans, call: Call, future: asyncio.Future[CallResult]) -> None:
        """Start a span that ends when the call completes or is cancelled."""
        span = spans.start(call.name)

        def end(_future: object) -> None:
            error = asyncio.CancelledError() if future.cancelled() else future.exception()
            if error is None:
                spans.set_server(span, future.result(), self._engine.retries.nodes)
            spans.end(span, error)

        future.add_done_callback(end)

    def cancel_call(self, call: Call) -> None:
        """Stop retrying a call from `start_call`, and do not report its outcome."""
        notice_fork()
        self._engine.cancel(call)
        # Cancelling a watch's long poll queues a request to withdraw it from the node.
        self._flush_soon()

    @contextmanager
    def send_early(self, request: CallSpec[Any]) -> Iterator[EarlyRead]:
        """Send a read without waiting for it, and cancel it at the end of the block."""
        early = EarlyRead()
        call = self.start_call(request, early.done)
        early.track(self._engine.retries, call)
        try:
            # The block may keep the event loop busy until it needs the result.
            if self._scheduled_flush is not None:
                self._scheduled_flush.cancel()
            self._flush()
            yield early
        finally:
            with suppress(RuntimeError):  # No event loop is running.
                if call.done is not None and asyncio.get_running_loop() is self.loop:
                    self.cancel_call(call)

    def connect(self) -> None:
        """Send a request that opens the connections and starts the health checks."""
        self.start_call(calls.members(), lambda _response, _error: None)

    def refresh_members(self) -> None:
        """Ask who leads, without waiting for the result."""
        self._engine.run_timers()  # Updates the engine's clock.
        self._engine.retries.refresh_members()
        self._flush_soon()

    def start_cleanup(self, request: CallSpec[Any]) -> asyncio.Future[CallResult]:
        """Start a call that belongs to no task, so that cancelling a task does not abort it.

        Wait for the future only with `asyncio.wait`, which does not propagate cancellation.
        """
        call, future = self._begin(request)
        if spans := active_spans():
            self._trace(spans, call, future)
        self.cleanups[future] = None
        future.add_done_callback(self.cleanups.pop)
        # Retrieve the exception, or asyncio would log it if nobody awaits the future.
        future.add_done_callback(asyncio.Future.exception)
        return future

    @property
    def barrier(self) -> int:
        """Marks the writes so far, even cancelled or uncertain ones. See `CallSpec.barrier`."""
        return self._engine.retries.barrier

    def barrier_wait_s(self, barrier: int) -> float:
        """Return the longest that a barrier can still hold a call back, or 0 if it is passed."""
        return self._engine.retries.barrier_wait_us(barrier) / 1_000_000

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

        return self.start_call(request, done), future

    def start_call(
        self, request: CallSpec[Any], done: DoneCallback, on_push: PushCallback | None = None
    ) -> Call:
        """Queue a call for the next flush. See `Call` for the callbacks."""
        self.claim_loop()
        engine = self._engine
        call = engine.call(request, self.timeout, done)
        call.on_push = on_push
        if request.barrier:
            call.hold_back(request.barrier)
        if request.early is None or not request.early.answer(engine.retries, call):
            engine.begin(call)
        if self._scheduled_flush is None:
            self._flush_soon()
        return call

    # -- background work -------------------------------------------------------------------------
    def create_task[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that `close` cancels. See `dkv.lowlevel.create_task`."""
        try:
            self.claim_loop()
            if self._closing is not None or self._engine.is_closed:
                raise closed_error()
        except Rejected:
            coroutine.close()
            raise
        with background_work():
            task = asyncio.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def current_time(self) -> float:
        """Return `clock`, plus the seconds that were skipped."""
        return self.clock() + self._skipped_s

    @property
    def wall_clock(self) -> WallClock:
        """The clock by which scheduled work is due."""
        return self._engine.wall_clock

    def skip_time(self, seconds: float) -> None:
        """Advance `current_time`, as `MemoryCluster` does for a client that is disconnected."""
        self._skipped_s += seconds

    def create_retry_log(self, action: str) -> ClientRetryLog:
        """Return the log for a loop that retries `action` without a deadline."""
        return ClientRetryLog(action, self.clock, self._engine.monitor)

    def log(self, level: int, message: str, *args: object) -> None:
        """Write to the client's log, without blocking the event loop."""
        self._engine.monitor.log.write(level, message, *args)

    # -- closing ---------------------------------------------------------------------------------
    async def close(self) -> None:
        """Close the session and the connections. See `AsyncClient.close`."""
        if self.has_no_loop():
            self._engine.is_closed = True
        if self._engine.is_closed and not self._engine.connections:
            return
        self.claim_loop()
        if self._closing is None:
            self._engine.monitor.close()
            self._mark_leases_lost()
            shutdown = self._shut_down()
            # Run the coroutine to its first await. If it were cancelled before it had started, it
            # could not catch the cancellation.
            shutdown.send(None)
            self._closing = start_task(shutdown)
            self._closing.add_done_callback(self._release)
        await asyncio.wait([self._closing])

    def _mark_leases_lost(self) -> None:
        for mark_lost in [*self.leases.values()]:
            mark_lost("the client was closed", INFO)

    async def _shut_down(self) -> None:
        """Cancel tasks, reject new calls, finish pending cleanups, and close the session.

        This ignores cancellation, so that an event loop that is shutting down waits for it.
        Sending the last requests without awaiting their responses would not be enough, because a
        node discards unread requests when their connection closes.
        """
        tasks = [task for task in self._tasks if task.get_loop() is self.loop]
        for task in tasks:
            task.cancel()
        with suppress(asyncio.CancelledError):
            # `close` runs the coroutine up to this await, and a task runs the rest.
            await asyncio.sleep(0)
        await _wait_despite_cancellation(tasks)
        engine = self._engine
        session_closed = asyncio.get_running_loop().create_future()
        engine.is_closed = True
        await _wait_despite_cancellation(self.cleanups)
        engine.shut_down()
        engine.close_session(lambda *_: session_closed.set_result(None))
        self._flush_soon()
        await _wait_despite_cancellation([session_closed])

    def _release(self, _closing: object) -> None:
        """Stop the timer and close the sockets, once `_shut_down` has finished."""
        # More leases may have been granted during the shutdown.
        self._mark_leases_lost()
        self._engine.shut_down()
        if self._timer is not None:
            self._timer.cancel()
        self._engine.release()

    # -- the event loop --------------------------------------------------------------------------
    def has_no_loop(self) -> bool:
        """Return whether no event loop is running, and none has used the client in this process.

        That is the state of a coroutine that has forked, in the child. It must be able to leave its
        `async with` blocks, or an error would replace its exit code. Nothing of its own is open.
        """
        notice_fork()
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return self.loop is None
        return False

    def claim_loop(self) -> None:
        """Reserve the client for the running event loop, as every request does.

        Watches, leases and recipes call this before they change any state. No other thread can then
        use them or the client until this loop is closed.

        Raises:
            Rejected: Another event loop is using the client.
        """
        notice_fork()
        loop = asyncio.get_running_loop()
        if loop is not self.loop:
            with self._loop_mutex:
                if self.loop is not None:
                    self._loop_owner.check_finished()
                    self._unbind_loop()
                self._bind_loop(loop)

    def _bind_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Let this loop drive the engine from now on."""
        self._loop_owner: LoopOwner = LoopOwner(loop)
        self._readers = LoopReaders(loop)
        # Threads that race may each create a background client for one monitor, but only one runs.
        self._engine.monitor.leases = self.leases
        self._engine.monitor.loop_engine_id = id(self._engine)
        self.loop = loop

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
        if self._scheduled_flush is None and self.loop is not None:
            self._scheduled_flush = self.loop.call_soon(self._flush)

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
        if self.loop is not None:
            self._timer_us = wake_us
            delay_s = engine.time_until(wake_us) / 1_000_000
            self._timer = timers.call_later(
                self.loop, delay_s, _call_weakly, weakref.WeakMethod(self._on_timer)
            )


def _call_weakly(method: weakref.WeakMethod[Callable[..., None]], *args: int) -> None:
    """Call a weakly referenced method, unless its object has been garbage collected."""
    notice_fork()  # A child may run the loop that it has inherited.
    bound_method = method()
    if bound_method is not None:
        bound_method(*args)


async def _wait_despite_cancellation(futures: Iterable[asyncio.Future[Any]]) -> None:
    """Wait up to _CLOSE_TIMEOUT_S for the futures, ignoring cancellation."""
    deadline = timers.now() + _CLOSE_TIMEOUT_S
    while timers.now() < deadline and (
        pending := [future for future in futures if not future.done()]
    ):
        with suppress(asyncio.CancelledError):
            await timers.wait(pending, timeout=deadline - timers.now())
