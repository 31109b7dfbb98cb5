"""Let several threads make concurrent calls through one engine, the client's non-blocking core.

The `Engine` is not thread-safe.

The threads that wait for a result form a queue. The thread at its head is the driver: it polls the
sockets for everyone, and is the only thread that changes the engine. Other threads submit their
work through `_actions`. A thread that leaves the queue wakes the next driver. In a single-threaded
program the caller is always the driver, so no thread switch is needed. Under gevent, the same
applies to greenlets (`_compat/gevent.py`).

An exception from a signal handler, such as Ctrl-C, can interrupt a thread anywhere. If it
interrupts the engine, the engine's state is unknown, so the engine is reset.

A dedicated I/O thread would make single calls slower. Connections for each thread would need a
session each, and a user's sessions are limited.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy
from functools import partial
from typing import Any

import zmq

from dkv._compat.forks import keep_for_parent, notice_fork, register_fork_handler
from dkv._compat.gevent import (
    Wakeup,
    current_thread_or_greenlet,
    get_poll_function,
    is_hub,
)
from dkv._compat.uwsgi import is_uwsgi_master
from dkv._errors import Code, RequestError, Uncertain
from dkv._host.polling import POLLIN, WakePipe, create_poll
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.connections import describe_socket_error, open_pipe
from dkv.client._engine.core import Engine, closed_error
from dkv.client._engine.early_read import EarlyRead
from dkv.client._engine.grouping import Call, CallResult, DoneCallback

# These are raised as `Uncertain` with the code CONNECTION_LOST: the result cannot be delivered, so
# it is unknown whether the call was applied.
_NESTED_CALL_MESSAGE = (
    "cannot wait for pipeline results in a signal handler or finaliser while the same client is "
    "in the middle of another request"
)
_FORKED_MESSAGE = (
    "this request was started before the fork, so only the parent process receives its result"
)
_RESULT_LOST_MESSAGE = "the result of this request was lost because the client was interrupted"


class SharedEngine:
    """Drives an engine for any number of threads."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._reset_state()
        register_fork_handler(self)

    def _reset_state(self) -> None:
        # The threads that have called `close`. Only the first of them does the work.
        self._closers: list[object] = []
        self._may_stay_connected = not is_uwsgi_master()
        self._queue: list[_Waiter] = []
        self._actions: deque[Callable[[], object]] = deque()
        self._wake_pipe: WakePipe | None = None
        self._poll_function = get_poll_function()
        self._poll = create_poll(self._poll_function)
        # Maps each polled file descriptor to its read callback.
        self._handlers: dict[int, Callable[[], None]] = {}

    def after_fork(self) -> None:
        """Discard the parent's sockets and waiting threads in a forked child."""
        # The child may have closed the pipe's descriptors by now, and reused their numbers.
        keep_for_parent(self._wake_pipe)
        self._engine.after_fork()
        self._reset_state()

    # -- for any thread --------------------------------------------------------------------------
    def call(self, request: CallSpec[Any], timeout_s: float) -> CallResult:
        """Send a request and wait for its result.

        Raises:
            RequestError: The call failed or timed out.
        """
        (outcome,) = self.call_all((request,), timeout_s)
        if isinstance(outcome, RequestError):
            try:
                raise outcome
            finally:
                # Its traceback holds this frame. A cycle would keep the callers' variables alive.
                del outcome
        return outcome

    def call_all(
        self, requests: Sequence[CallSpec[Any]], timeout_s: float
    ) -> list[CallResult | RequestError]:
        """Send requests together, and wait for their outcomes. An interruption cancels them."""
        notice_fork()
        # A signal handler or finalizer that has interrupted this thread's own call would deadlock
        # if it waited in the queue behind that call.
        if self._is_nested() or not self._may_stay_connected:
            other = self._create_temporary()
            try:
                return other._call_all(requests, timeout_s)
            finally:
                other.close()
        return self._call_all(requests, timeout_s)

    def _call_all(
        self, requests: Sequence[CallSpec[Any]], timeout_s: float
    ) -> list[CallResult | RequestError]:
        outcomes: dict[int, Any] = {}

        def done(index: int, response: CallResult | None, error: RequestError | None) -> None:
            outcomes.setdefault(index, error or response)

        calls: list[Call] = []
        try:
            for index, request in enumerate(requests):
                call = self._engine.call(request, timeout_s, partial(done, index))
                calls.append(call)
                if request.early is None:
                    self._actions.append(partial(self._engine.begin, call))
                else:
                    self._actions.append(partial(self._take_over, request.early, call))
            self._wait(self._queue, lambda: len(outcomes) == len(calls))
        except BaseException:
            self._actions.extend([partial(self._engine.cancel, call) for call in calls])
            raise
        return [outcomes[index] for index in range(len(calls))]

    @contextmanager
    def send_early(self, request: CallSpec[Any], timeout_s: float) -> Iterator[EarlyRead]:
        """Send a read without waiting for it, and cancel it at the end of the block."""
        notice_fork()
        early = EarlyRead()
        call = self._engine.call(request, timeout_s, early.done)
        try:
            if self._may_stay_connected and not self._is_nested():
                self._actions.append(partial(self._begin_early, early, call))
                self._wait(self._queue, lambda: True)
            yield early
        finally:
            if call.done is not None and self._may_stay_connected:
                self._actions.append(partial(self._engine.cancel, call))

    def _begin_early(self, early: EarlyRead, call: Call) -> None:
        self._engine.begin(call)
        early.track(self._engine.retries, call)

    def _take_over(self, early: EarlyRead, call: Call) -> None:
        if not early.answer(self._engine.retries, call):
            self._engine.begin(call)

    def _create_temporary(self) -> SharedEngine:
        if self._engine.is_closed:
            raise closed_error()
        return _TemporaryEngine(copy(self._engine))

    def for_pipeline(self) -> SharedEngine:
        """Return the object on which a new pipeline calls `begin` and `runner`."""
        notice_fork()
        return self if self._may_stay_connected else self._create_temporary()

    def begin(self, request: CallSpec[Any], timeout_s: float, done: DoneCallback) -> int:
        """Queue a call without sending it (see `runner`), and return its encoded size in bytes."""
        notice_fork()
        call = self._engine.call(request, timeout_s, done)
        self._actions.append(partial(self._engine.begin, call))
        return len(call.packed)

    def runner(self) -> Callable[[Callable[[], object]], None]:
        """Return a function that sends the queued calls and blocks until its predicate is true.

        The function raises `Uncertain` in a forked child, because the parent gets the results.
        """
        notice_fork()
        return partial(self._run, self._queue)

    def _run(self, queue: list[_Waiter], is_done: Callable[[], object]) -> None:
        notice_fork()
        if self._is_nested():
            raise Uncertain(Code.CONNECTION_LOST, _NESTED_CALL_MESSAGE, "unknown")
        self._wait(queue, is_done)

    def close(self) -> None:
        """Close the session and the connections.

        This returns immediately if another thread is already closing them. A thread that was
        interrupted while closing may call it again.
        """
        notice_fork()
        engine = self._engine
        if self._is_nested():
            self._actions.append(engine.shut_down)
            self._wake_driver()
            return
        self._closers.append(current_thread_or_greenlet())
        if self._closers[0] != current_thread_or_greenlet():
            return
        self._actions.append(engine.shut_down)
        self._disconnect()

    def _disconnect(self) -> None:
        engine = self._engine
        session_closed: list[object] = []
        self._actions.append(partial(engine.close_session, lambda *_: session_closed.append(True)))
        try:
            self._wait(self._queue, lambda: session_closed)
        finally:
            self._actions.append(engine.release)
            self._wait(self._queue, lambda: not engine.connections)

    def _is_nested(self) -> bool:
        """Return whether the caller is a signal handler or finalizer inside a waiting thread."""
        # Under gevent, signal handlers may run in the hub, which is gevent's event loop.
        return bool(self._queue) and (
            is_hub() or current_thread_or_greenlet() in [waiter.thread for waiter in self._queue]
        )

    # -- waiting ---------------------------------------------------------------------------------
    def _wait(self, queue: list[_Waiter], is_done: Callable[[], object]) -> None:
        """Block until `is_done()` is true, and drive the engine whenever this thread is first."""
        waiter = _Waiter(is_done)
        ready: Iterable[tuple[int, int]] | None = None
        try:
            queue.append(waiter)
            if queue[0] is not waiter:
                self._wake_driver()
            while True:
                # Only a fork replaces the queue.
                if queue is not self._queue and not is_done():
                    raise Uncertain(Code.CONNECTION_LOST, _FORKED_MESSAGE, "unknown")
                is_driver = queue[0] is waiter
                if is_driver:
                    self._drive(ready)
                if is_done():
                    return
                if is_driver:
                    ready = self._poll_sockets()
                else:
                    waiter.wakeup.sleep()
                notice_fork()  # A signal handler or another greenlet may have forked meanwhile.
        finally:
            queue.remove(waiter)
            # Slicing is safe even if another thread empties the queue concurrently.
            for successor in queue[:1]:
                successor.wakeup.notify()

    def _drive(self, ready: Iterable[tuple[int, int]] | None) -> None:
        """Handle socket events, timers and submitted actions, and wake the finished waiters.

        Args:
            ready: The last result of `_poll_sockets`, or None before the first poll.
        """
        engine = self._engine
        try:
            if ready is not None:
                for descriptor, _event in ready:
                    if descriptor in self._handlers:
                        self._handlers[descriptor]()
                engine.run_timers()
            while self._actions:
                # Remove the action only after it has run. An interruption may then repeat the
                # action, but cannot lose it.
                self._actions[0]()
                self._actions.popleft()
            if engine.sockets_changed or self._poll_function is not get_poll_function():
                self._register()
            while engine.retries.ready:  # The calls that are due to be sent or resent.
                engine.flush()
        except zmq.ZMQError as error:
            engine.fail(describe_socket_error(error))
        except BaseException:
            engine.fail("request aborted because the client was interrupted and has to reconnect")
            raise
        for waiter in self._queue[1:]:
            if waiter.is_done():
                waiter.wakeup.notify()

    def _poll_sockets(self) -> Iterable[tuple[int, int]]:
        """Wait for a socket, a wakeup or a timer, and return the result of `select.poll`."""
        # Another thread may have submitted an action before the wakeup pipe existed. Nothing would
        # interrupt the poll for that action, so do not block.
        if self._actions:
            return ()
        wake_us = self._engine.wake_us()
        # Every pending call has a retry timer. Without one, the awaited result can never arrive.
        if wake_us is None or self._engine.retries.wake_us is None:
            raise Uncertain(Code.CONNECTION_LOST, _RESULT_LOST_MESSAGE, "unknown")
        return self._poll.poll(self._engine.time_until(wake_us) // 1_000 + 1)

    def _register(self) -> None:
        """Register the current sockets for polling, and read what has already arrived."""
        engine = self._engine
        engine.sockets_changed = False
        self._poll_function = get_poll_function()
        self._poll = create_poll(self._poll_function)
        self._handlers = {}
        if not engine.connections:
            self._wake_pipe = None
            return
        self._wake_pipe = open_pipe(WakePipe)
        self._handlers[self._wake_pipe.descriptor] = self._wake_pipe.clear
        for endpoint_id, connection in engine.connections.items():
            self._handlers[int(connection.socket.get(zmq.FD))] = partial(engine.read, endpoint_id)
            self._handlers[int(connection.monitor.get(zmq.FD))] = partial(
                engine.read_monitor, endpoint_id
            )
            engine.read_monitor(endpoint_id)
        for descriptor in self._handlers:
            self._poll.register(descriptor, POLLIN)

    def _wake_driver(self) -> None:
        """Wake the driving thread, if it sleeps in `_poll_sockets`."""
        pipe = self._wake_pipe
        if pipe is not None:
            pipe.wake()


class _TemporaryEngine(SharedEngine):
    """Serves one thread, and is connected only while a call from `begin` is pending."""

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self._pending: set[DoneCallback] = set()

    def begin(self, request: CallSpec[Any], timeout_s: float, done: DoneCallback) -> int:
        def report(response: CallResult | None, error: RequestError | None) -> None:
            self._pending.discard(done)
            done(response, error)

        size = super().begin(request, timeout_s, report)
        self._pending.add(done)
        return size

    def _run(self, queue: list[_Waiter], is_done: Callable[[], object]) -> None:
        super()._run(queue, is_done)
        if not self._pending:
            self._disconnect()


class _Waiter:
    """A thread in the queue. It sleeps on `wakeup` while another thread is the driver."""

    __slots__ = ("is_done", "thread", "wakeup")

    def __init__(self, is_done: Callable[[], object]) -> None:
        self.is_done = is_done
        self.thread = current_thread_or_greenlet()
        self.wakeup = Wakeup()
