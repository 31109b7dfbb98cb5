"""Let several threads share one engine, so that their calls run at the same time.

The threads that wait for a result form a queue. The first one drives the engine for all; no other
thread uses it. The others append to `_actions` what the engine must do for them. A thread that leaves
the queue wakes the new first one. A single thread is always the first, and never has to wake
another. With gevent, greenlets take the place of threads (`gevent_compat.py`).

An exception from a signal handler (Ctrl-C) can interrupt a thread anywhere. If the engine was at
work, its state is then unknown, so it begins anew.
"""

import os
import select
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from copy import copy
from functools import partial
from typing import Any

import zmq

from dkv.client.calls import CallSpec
from dkv.client.connections import describe_socket_error, open_pipe
from dkv.client.engine import Engine
from dkv.client.forks import register_fork_handler
from dkv.client.gevent_compat import Wakeup, current_thread_or_greenlet, get_poll_factory, is_hub
from dkv.client.grouping import CallResult, DoneCallback
from dkv.errors import Code, RequestError, Uncertain

_NESTED = (
    "a signal handler or a finaliser cannot wait for a pipeline while it interrupts another call "
    "of this client"
)
_FORKED = "the parent process began this call, and only it gets the result"
_LOST = "the client was interrupted, and has lost the result of this call"


class SharedEngine:
    """Drives an engine for any number of threads."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._closers: list[object] = []  # the first of these threads closes
        self._reset_state()
        register_fork_handler(self)

    def _reset_state(self) -> None:
        self._queue: list[_Waiter] = []
        self._actions: deque[Callable[[], object]] = deque()
        self._wake_pipe: WakePipe | None = None
        self._poll_factory = get_poll_factory()
        self._poll = self._poll_factory()
        self._handlers: dict[int, Callable[[], None]] = {}  # by file descriptor

    def after_fork(self) -> None:
        self._engine.after_fork()
        self._reset_state()

    # -- for any thread --------------------------------------------------------------------------
    def call(self, request: CallSpec[Any], timeout_s: float) -> CallResult:
        """Send a request and wait. Returns the answer, or raises `RequestError`."""
        if self._is_nested():
            return self._call_nested(request, timeout_s)
        outcome: list[tuple[CallResult | None, RequestError | None]] = []
        call = self._engine.call(request, timeout_s, lambda *found: outcome.append(found))
        self._actions.append(partial(self._engine.begin, call))
        try:
            self._wait(self._queue, outcome.__len__)
        except BaseException:
            self._actions.append(partial(self._engine.cancel, call))
            raise
        response, error = outcome[0]
        if error is not None:
            raise error
        assert response is not None
        return response

    def _call_nested(self, request: CallSpec[Any], timeout_s: float) -> CallResult:
        """Make a call with separate sockets. A signal handler or finaliser that has interrupted
        this thread's own call cannot wait for the thread to continue."""
        other = SharedEngine(copy(self._engine))
        try:
            return other.call(request, timeout_s)
        finally:
            other.close()

    def begin(self, request: CallSpec[Any], timeout_s: float, done: DoneCallback) -> int:
        """Begin a call without waiting, and return its size in bytes. The function that `runner`
        returns sends it."""
        call = self._engine.call(request, timeout_s, done)
        self._actions.append(partial(self._engine.begin, call))
        return len(call.packed)

    def runner(self) -> Callable[[Callable[[], object]], None]:
        """Return a function that sends the calls begun, and waits until a given condition is true.
        It fails in a forked child, because the parent gets the results."""
        return partial(self._run, self._queue)

    def _run(self, queue: "list[_Waiter]", is_done: Callable[[], object]) -> None:
        if self._is_nested():
            raise Uncertain(Code.LOST, _NESTED, "unknown")
        self._wait(queue, is_done)

    def close(self) -> None:
        """Close the session and the connections. If another thread is closing them already, return
        at once. A thread that was interrupted in this can call it again."""
        engine = self._engine
        if self._is_nested():
            self._actions.append(engine.shut_down)
            self._wake_driver()
            return
        self._closers.append(current_thread_or_greenlet())
        if self._closers[0] != current_thread_or_greenlet():
            return
        session_closed: list[object] = []
        self._actions.append(engine.shut_down)
        self._actions.append(partial(engine.close_session, lambda *_: session_closed.append(True)))
        try:
            self._wait(self._queue, session_closed.__len__)
        finally:
            self._actions.append(engine.release)
            self._wait(self._queue, lambda: not engine.connections)

    def _is_nested(self) -> bool:
        """Whether this thread is waiting already. Then the caller is a signal handler or a
        finaliser that has interrupted it."""
        return bool(self._queue) and (
            is_hub() or current_thread_or_greenlet() in [waiter.thread for waiter in self._queue]
        )

    # -- waiting ---------------------------------------------------------------------------------
    def _wait(self, queue: "list[_Waiter]", is_done: Callable[[], object]) -> None:
        """Wait until `is_done` returns something true, and drive the engine while this thread is
        the first in the queue."""
        waiter = _Waiter(is_done)
        ready: Iterable[tuple[int, int]] | None = None
        try:
            queue.append(waiter)
            if queue[0] is not waiter:
                self._wake_driver()
            while True:
                if queue is not self._queue and not is_done():
                    raise Uncertain(Code.LOST, _FORKED, "unknown")
                is_driver = queue[0] is waiter
                if is_driver:
                    self._drive(ready)
                if is_done():
                    return
                if is_driver:
                    ready = self._poll_sockets()
                else:
                    waiter.wakeup.sleep()
        finally:
            queue.remove(waiter)
            for successor in queue[:1]:
                successor.wakeup.notify()

    def _drive(self, ready: Iterable[tuple[int, int]] | None) -> None:
        """Do all work of the engine that is due. `ready` is the last result of `_poll_sockets`, None if
        it was not called yet."""
        engine = self._engine
        try:
            if ready is not None:
                for descriptor, _event in ready:
                    if descriptor in self._handlers:
                        self._handlers[descriptor]()
                engine.run_timers()
            while self._actions:
                self._actions[
                    0
                ]()  # removed afterwards, so an interruption may repeat it, not lose it
                self._actions.popleft()
            if engine.sockets_changed or self._poll_factory is not get_poll_factory():
                self._register()
            while engine.retries.ready:
                engine.flush()
        except zmq.ZMQError as error:
            engine.fail(describe_socket_error(error))
        except BaseException:
            engine.fail("the client was interrupted, and must connect again")
            raise
        for waiter in self._queue[1:]:
            if waiter.is_done():
                waiter.wakeup.notify()

    def _poll_sockets(self) -> Iterable[tuple[int, int]]:
        """Sleep until a socket has something, another thread wakes this one, or a timer is due.
        Returns the descriptors that are ready."""
        if self._actions:  # added perhaps before the wake-up pipe existed
            return ()
        wake_us = self._engine.wake_us()
        if wake_us is None or self._engine.retries.wake_us is None:  # nothing is under way
            raise Uncertain(Code.LOST, _LOST, "unknown")
        return self._poll.poll(self._engine.time_until(wake_us) // 1_000 + 1)

    def _register(self) -> None:
        """Listen to the present sockets, and read what has already arrived there."""
        engine = self._engine
        engine.sockets_changed = False
        self._poll_factory = get_poll_factory()
        self._poll = self._poll_factory()
        self._handlers = {}
        if not engine.connections:
            self._wake_pipe = None
            return
        self._wake_pipe = WakePipe()
        self._handlers[self._wake_pipe.descriptor] = self._wake_pipe.clear
        for endpoint_id, connection in engine.connections.items():
            self._handlers[int(connection.socket.get(zmq.FD))] = partial(engine.read, endpoint_id)
            self._handlers[int(connection.monitor.get(zmq.FD))] = partial(
                engine.read_monitor, endpoint_id
            )
            engine.read_monitor(endpoint_id)
        for descriptor in self._handlers:
            self._poll.register(descriptor, select.POLLIN)

    def _wake_driver(self) -> None:
        """Wake the driving thread, if it sleeps in `_poll_sockets`."""
        pipe = self._wake_pipe
        if pipe is not None:
            pipe.wake()


class _Waiter:
    """A thread in the queue. It sleeps on `wakeup` while it is not the first."""

    __slots__ = ("is_done", "thread", "wakeup")

    def __init__(self, is_done: Callable[[], object]) -> None:
        self.is_done = is_done
        self.thread = current_thread_or_greenlet()
        self.wakeup = Wakeup()


class WakePipe:
    """A pipe that is polled with the sockets, so that other threads can wake the driving thread."""

    def __init__(self) -> None:
        self._descriptors = self.descriptor, self._write_descriptor = open_pipe()
        for descriptor in self._descriptors:
            os.set_blocking(descriptor, False)

    def wake(self) -> None:
        with suppress(BlockingIOError):  # the pipe is full, so the driver will wake up anyway
            os.write(self._write_descriptor, b"\0")

    def clear(self) -> None:
        with suppress(BlockingIOError):
            os.read(self.descriptor, 4_096)

    def __del__(self) -> None:
        for descriptor in self.__dict__.get("_ends", ()):  # missing if __init__ was interrupted
            os.close(descriptor)
