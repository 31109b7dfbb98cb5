"""The thread on which a `Client` runs its leases, watches and locks.

They are written once, as coroutines. The thread has its own event loop and `AsyncClient`, so leases
are renewed while the application computes or waits. It starts at first use. It is a real
thread also with gevent (`gevent_compat.py`).
"""

import asyncio
import selectors
import sys
import weakref
from _thread import RLock
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Generic, TypeVar

from dkv.client.async_client import AsyncClient
from dkv.client.engine import closed_error
from dkv.client.forks import keep_for_parent, register_fork_handler
from dkv.client.gevent_compat import (
    MAX_SLEEP_S,
    SharedEvent,
    keep_hub_alive_until,
    start_thread,
    thread_id,
    unpatched,
)
from dkv.client.shared_engine import WakePipe
from dkv.client.watch import start_task
from dkv.errors import Code, Rejected

T = TypeVar("T")
_CLEANUP_GRACE_S = (
    0.25  # an interrupted release is waited for so long, in case the program then ends
)
_IN_FINALISER = "a finaliser cannot wait for a lease, lock or watch: use it outside of `__del__`"


class BackgroundRunner:
    def __init__(self, kv: AsyncClient) -> None:
        self.kv = kv
        # a signal handler may enter it again
        self._mutex = RLock()
        self._is_closed = False
        self._thread: _LoopThread | None = None
        register_fork_handler(self)

    def after_fork(self) -> None:
        if self._thread is not None:
            self._thread.finalizer.detach()
            self._thread.finished.set()  # greenlets that wait for it outlive the fork
            keep_for_parent(self._thread)
        self._mutex = RLock()
        self._thread = None

    def run(self, work: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run a coroutine function and wait for its result. An interruption cancels it, and waits
        until it has cleaned up."""
        with self._mutex:
            if self._is_closed or sys.is_finalizing():  # then Python has stopped the thread
                raise closed_error()
            thread = self._thread = self._thread or _LoopThread(self)
        if self._is_closed:  # by a signal handler, perhaps before the thread was known
            self.close()  # type: ignore[unreachable]
        if thread.id == thread_id():
            raise Rejected(Code.LOST, _IN_FINALISER)
        job = _Job(thread, partial(work, *args))
        try:
            thread.call_soon(job.begin)
            job.wait()
        except BaseException:
            thread.call_soon(job.cancel)
            job.wait()
            raise
        return job.result()

    def run_cleanup(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run a coroutine function that releases something, unless the client is closed. An
        interruption ends only the wait for it. It may run twice.

        The garbage collector may leave a `with` block on the loop's thread, which cannot wait."""
        try:
            if (thread := self._thread) and thread.id == thread_id():
                thread.call_soon(_Job(thread, work).begin)
            else:
                self.run(work)
        except Rejected:
            pass
        except BaseException:
            if thread := self._thread:  # it may not have got the work yet
                job = _Job(thread, work)
                thread.call_soon(job.begin)
                job.finished.wait(_CLEANUP_GRACE_S)
            raise

    def close(self) -> None:
        with self._mutex:
            self._is_closed, thread = True, self._thread
        if thread is not None and not sys.is_finalizing():
            thread.call_soon(thread.stopping.set)
            thread.finalizer.detach()
            if thread.id != thread_id():
                thread.finished.wait()


class _Selector(selectors.PollSelector):
    _selector_cls = unpatched("select", "poll")


class _LoopThread:
    """Runs a loop until `stopping` is set, or its owner is collected."""

    def __init__(self, owner: BackgroundRunner) -> None:
        self._kv = owner.kv
        self.stopping = asyncio.Event()
        self.finished = SharedEvent()
        self.id = 0
        self.loop = asyncio.SelectorEventLoop(_Selector())
        self._callbacks: deque[Callable[[], None]] = deque()
        pipe = WakePipe()  # it is closed when the loop gives it up
        self._pipe = weakref.ref(pipe)
        self.loop.add_reader(pipe.descriptor, self._work, pipe)
        self.finalizer = weakref.finalize(owner, self.call_soon, self.stopping.set)
        self.finalizer.atexit = False
        start_thread(self._run)
        keep_hub_alive_until(self.finished)

    def _run(self) -> None:
        self.id = thread_id()
        try:
            # Not the runner's `run`: it would leave this thread in `threading.enumerate` for ever.
            with asyncio.Runner(loop_factory=lambda: self.loop):
                self.loop.run_until_complete(self.stopping.wait())
                self.loop.run_until_complete(self._kv.close())
        finally:
            self.finished.set()

    def call_soon(self, function: Callable[[], None]) -> None:
        """Have the loop call a function, unless it has ended. Any thread may do this.

        The loop's own `call_soon_threadsafe` would swallow the `TimeoutError` of an alarm."""
        if pipe := self._pipe():
            self._callbacks.append(function)
            pipe.wake()

    def _work(self, pipe: WakePipe) -> None:
        pipe.clear()
        while self._callbacks:
            self._callbacks.popleft()()


class _Job(Generic[T]):
    """A coroutine that runs on the loop's thread, and for which another thread waits. Unlike with
    `concurrent.futures`, the two share no lock."""

    def __init__(self, thread: _LoopThread, work: Callable[[], Awaitable[T]]) -> None:
        self._thread = thread
        self._work = work
        self._task: asyncio.Task[T] | None = None
        self.finished = SharedEvent()
        self._results: list[T] = []
        self._error: BaseException | None = None

    def wait(self) -> None:
        while not self._thread.finished.is_set() and not self.finished.wait(MAX_SLEEP_S):
            pass

    def result(self) -> T:
        if not self._results:
            raise self._error or closed_error()
        return self._results[0]

    # -- on the loop's thread --------------------------------------------------------------------
    def begin(self) -> None:
        if self._thread.stopping.is_set():
            self._finish()
        else:
            self._task = start_task(self._work())
            self._task.add_done_callback(self._finish)

    def cancel(self) -> None:
        """Cancel the task after its first step, in which a release begins its revoke."""
        if self._task is None:
            self._finish()
        else:
            self._thread.loop.call_soon(self._task.cancel)

    def _finish(self, task: asyncio.Task[T] | None = None) -> None:
        """Keep only the outcome. Freeing a task runs a finaliser, which would swallow a Ctrl-C."""
        if task is not None and not task.cancelled():
            self._error = task.exception()
            self._results = [] if self._error else [task.result()]
        self._task = None
        self.finished.set()
