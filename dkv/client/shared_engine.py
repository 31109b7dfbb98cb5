"""Let several threads share one engine, so that their calls run at the same time.

The threads that wait for a result form a queue. The first one drives the engine for all; no other
thread uses it. The others append to `_todo` what the engine must do for them. A thread that leaves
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
from dkv.client.connections import no_sockets, open_pipe
from dkv.client.engine import Engine
from dkv.client.forks import tell_of_forks
from dkv.client.gevent_compat import Bell, caller, is_hub, kind_of_poll
from dkv.client.grouping import Answer, Done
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
        self._begin_anew()
        tell_of_forks(self)

    def _begin_anew(self) -> None:
        self._queue: list[_Waiter] = []
        self._todo: deque[Callable[[], object]] = deque()
        self._wake_pipe: WakePipe | None = None
        self._kind_of_poll = kind_of_poll()
        self._poll = self._kind_of_poll()
        self._handlers: dict[int, Callable[[], None]] = {}  # by file descriptor

    def forked(self) -> None:
        self._engine.forked()
        self._begin_anew()

    # -- for any thread --------------------------------------------------------------------------
    def do(self, request: CallSpec[Any], timeout_s: float) -> Answer:
        """Send a request and wait. Returns the answer, or raises `RequestError`."""
        if self._is_nested():
            return self._do_apart(request, timeout_s)
        outcome: list[tuple[Answer | None, RequestError | None]] = []
        call = self._engine.call(request, timeout_s, lambda *found: outcome.append(found))
        self._todo.append(partial(self._engine.begin, call))
        try:
            self._wait(self._queue, outcome.__len__)
        except BaseException:
            self._todo.append(partial(self._engine.cancel, call))
            raise
        answer, error = outcome[0]
        if error is not None:
            raise error
        assert answer is not None
        return answer

    def _do_apart(self, request: CallSpec[Any], timeout_s: float) -> Answer:
        """Make a call with separate sockets. A signal handler or finaliser that has interrupted
        this thread's own call cannot wait for the thread to continue."""
        other = SharedEngine(copy(self._engine))
        try:
            return other.do(request, timeout_s)
        finally:
            other.close()

    def begin(self, request: CallSpec[Any], timeout_s: float, done: Done) -> int:
        """Begin a call without waiting, and return its size in bytes. The function that `runner`
        returns sends it."""
        call = self._engine.call(request, timeout_s, done)
        self._todo.append(partial(self._engine.begin, call))
        return len(call.packed)

    def runner(self) -> Callable[[Callable[[], object]], None]:
        """Return a function that sends the calls begun, and waits until a given condition is true.
        It fails in a forked child, because the parent gets the results."""
        return partial(self._run, self._queue)

    def _run(self, queue: "list[_Waiter]", is_over: Callable[[], object]) -> None:
        if self._is_nested():
            raise Uncertain(Code.LOST, _NESTED, "unknown")
        self._wait(queue, is_over)

    def close(self) -> None:
        """Close the session and the connections. If another thread is closing them already, return
        at once. A thread that was interrupted in this can call it again."""
        engine = self._engine
        if self._is_nested():
            self._todo.append(engine.end)
            self._wake_driver()
            return
        self._closers.append(caller())
        if self._closers[0] != caller():
            return
        left: list[object] = []
        self._todo.append(engine.end)
        self._todo.append(partial(engine.leave, lambda *_: left.append(True)))
        try:
            self._wait(self._queue, left.__len__)
        finally:
            self._todo.append(engine.release)
            self._wait(self._queue, lambda: not engine.connections)

    def _is_nested(self) -> bool:
        """Whether this thread is waiting already. Then the caller is a signal handler or a
        finaliser that has interrupted it."""
        return bool(self._queue) and (is_hub() or caller() in [x.thread for x in self._queue])

    # -- waiting ---------------------------------------------------------------------------------
    def _wait(self, queue: "list[_Waiter]", is_over: Callable[[], object]) -> None:
        """Wait until `is_over` returns something true, and drive the engine while this thread is
        the first in the queue."""
        me = _Waiter(is_over)
        ready: Iterable[tuple[int, int]] | None = None
        try:
            queue.append(me)
            if queue[0] is not me:
                self._wake_driver()
            while True:
                if queue is not self._queue and not is_over():
                    raise Uncertain(Code.LOST, _FORKED, "unknown")
                drives = queue[0] is me
                if drives:
                    self._work(ready)
                if is_over():
                    return
                if drives:
                    ready = self._listen()
                else:
                    me.bell.sleep()
        finally:
            queue.remove(me)
            for following in queue[:1]:
                following.bell.ring()

    def _work(self, ready: Iterable[tuple[int, int]] | None) -> None:
        """Do all work of the engine that is due. `ready` is the last result of `_listen`, None if
        it was not called yet."""
        engine = self._engine
        try:
            if ready is not None:
                for descriptor, _event in ready:
                    if descriptor in self._handlers:
                        self._handlers[descriptor]()
                engine.tick()
            while self._todo:
                self._todo[0]()  # removed afterwards, so an interruption may repeat it, not lose it
                self._todo.popleft()
            if engine.is_changed or self._kind_of_poll is not kind_of_poll():
                self._register()
            while engine.core.ready:
                engine.flush()
        except zmq.ZMQError as error:
            engine.fail(no_sockets(error))
        except BaseException:
            engine.fail("the client was interrupted, and must connect again")
            raise
        for waiter in self._queue[1:]:
            if waiter.is_over():
                waiter.bell.ring()

    def _listen(self) -> Iterable[tuple[int, int]]:
        """Sleep until a socket has something, another thread wakes this one, or a timer is due.
        Returns the descriptors that are ready."""
        if self._todo:  # added perhaps before the wake-up pipe existed
            return ()
        wake_us = self._engine.wake_us()
        if wake_us is None or self._engine.core.wake_us is None:  # nothing is under way
            raise Uncertain(Code.LOST, _LOST, "unknown")
        return self._poll.poll(self._engine.time_until(wake_us) // 1_000 + 1)

    def _register(self) -> None:
        """Listen to the present sockets, and read what has already arrived there."""
        engine = self._engine
        engine.is_changed = False
        self._kind_of_poll = kind_of_poll()
        self._poll = self._kind_of_poll()
        self._handlers = {}
        if not engine.connections:
            self._wake_pipe = None
            return
        self._wake_pipe = WakePipe()
        self._handlers[self._wake_pipe.descriptor] = self._wake_pipe.clear
        for number, connection in engine.connections.items():
            self._handlers[int(connection.socket.get(zmq.FD))] = partial(engine.read, number)
            self._handlers[int(connection.monitor.get(zmq.FD))] = partial(
                engine.read_monitor, number
            )
            engine.read_monitor(number)
        for descriptor in self._handlers:
            self._poll.register(descriptor, select.POLLIN)

    def _wake_driver(self) -> None:
        """Wake the driving thread, if it sleeps in `_listen`."""
        pipe = self._wake_pipe
        if pipe is not None:
            pipe.wake()


class _Waiter:
    """A thread in the queue. It sleeps on `bell` while it is not the first."""

    __slots__ = ("bell", "is_over", "thread")

    def __init__(self, is_over: Callable[[], object]) -> None:
        self.is_over = is_over
        self.thread = caller()
        self.bell = Bell()


class WakePipe:
    """A pipe that is polled with the sockets, so that other threads can wake the driving thread."""

    def __init__(self) -> None:
        self._ends = self.descriptor, self._end = open_pipe()
        for descriptor in self._ends:
            os.set_blocking(descriptor, False)

    def wake(self) -> None:
        with suppress(BlockingIOError):  # the pipe is full, so the driver will wake up anyway
            os.write(self._end, b"\0")

    def clear(self) -> None:
        with suppress(BlockingIOError):
            os.read(self.descriptor, 4_096)

    def __del__(self) -> None:
        for descriptor in self.__dict__.get("_ends", ()):  # missing if __init__ was interrupted
            os.close(descriptor)
