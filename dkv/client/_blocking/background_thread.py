"""The background thread on which a synchronous `Client` runs its leases, watches and locks.

These features are implemented only as coroutines. The thread has its own event loop and its own
`AsyncClient`, so leases are renewed even while the application computes or blocks. It starts on
first use, and is a real OS thread even under gevent (`_compat/gevent.py`).
"""

import asyncio
import sys
import threading
import weakref
from _thread import RLock
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

from dkv._compat.forks import keep_for_parent, notice_fork, register_fork_handler
from dkv._compat.gevent import (
    LossEvent,
    SharedEvent,
    callback_starter,
    keep_hub_alive_until,
    start_thread,
    thread_id,
    unpatched,
)
from dkv._compat.process_identity import current_process
from dkv._compat.uwsgi import check_uwsgi_options
from dkv._errors import Code, Misconfigured, Rejected
from dkv._host.clock import monotonic_s
from dkv._host.polling import MAX_SLEEP_S, POLL_FUNCTION, WakePipe, create_selector
from dkv.client._async_client import AsyncClient
from dkv.client._concurrency.tasks import start_task
from dkv.client._engine.connections import open_pipe
from dkv.client._engine.core import closed_error
from dkv.client._tracing import copy_trace_context

# After Ctrl-C, the caller still waits this long for a cleanup, such as releasing a lock. Otherwise
# the program could exit before the background thread has sent the request.
_CLEANUP_GRACE_S = 0.25
_WAITS_FOR_ITSELF = (
    "cannot wait for a lease, lock or watch on the client's background thread; in a coroutine, use "
    "`background.kv`, and in a finaliser, move the call out of `__del__`"
)


class BackgroundRunner:
    """Runs coroutines on a blocking client's background thread. See `background_runner`.

    The same thread renews the client's leases, so a coroutine must never block it.

    Attributes:
        kv: The `AsyncClient` for these coroutines. It has the settings of the blocking client, and
            is closed with it.
    """

    def __init__(self, kv: AsyncClient) -> None:
        self.kv = kv
        # The lock is reentrant, because a signal handler may use the client too.
        self._mutex = RLock()
        self._is_closed = False
        self._thread: _LoopThread | None = None
        register_fork_handler(self)

    def after_fork(self) -> None:
        """Forget the parent's thread, which does not exist in a forked child.

        :meta private:
        """
        if self._thread is not None:
            # Greenlets survive the fork, and some may be waiting for the thread.
            self._thread.finished.set()
            # Keep the object alive, because closing its event loop would disturb the parent.
            keep_for_parent(self._thread)
        self._mutex = RLock()
        self._thread = None

    def run[T, *Args](self, work: Callable[[*Args], Awaitable[T]], *args: *Args) -> T:
        """Run a coroutine function and return its result.

        If the caller is interrupted, this cancels the coroutine and waits for it to clean up.

        Args:
            work: The coroutine function.
            *args: Its arguments.

        Returns:
            Its result. Its exception is raised in the caller.

        Raises:
            Rejected: The client is closed, or the caller is on the background thread.
            Misconfigured: uWSGI lacks an option that the thread needs.
        """
        notice_fork()
        with self._mutex:
            # During interpreter shutdown, the background thread no longer runs.
            if self._is_closed or sys.is_finalizing():
                raise closed_error()
            thread = self._thread or _LoopThread(self)
            self._thread = thread
        # A signal handler may have called `close` before the new thread was stored.
        if self._is_closed:
            self.close()  # type: ignore[unreachable]
        if thread.id == thread_id():
            # The thread cannot wait for itself.
            raise Rejected(Code.CONNECTION_LOST, _WAITS_FOR_ITSELF)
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
        """Run a coroutine function that releases a resource, unless the client is closed.

        If the caller is interrupted, the cleanup continues in the background. It must be
        idempotent, because it may then run twice.

        Args:
            work: The coroutine function. If it raises `Rejected`, the error is ignored.
        """
        try:
            notice_fork()
            if (thread := self._thread) and thread.id == thread_id():
                # Garbage collection can exit a `with` block on the background thread, which cannot
                # wait for itself.
                thread.call_soon(_Job(thread, work).begin)
            else:
                self.run(work)
        except Rejected, Misconfigured:  # Without a thread, nothing can have been acquired.
            pass
        except BaseException:
            # The interruption may have come before the job was submitted.
            if thread := self._thread:
                job = _Job(thread, work)
                thread.call_soon(job.begin)
                job.finished.wait(_CLEANUP_GRACE_S)
            raise

    def create_event(self, *, set_on_fork: bool = False) -> threading.Event:
        """Create an event that a coroutine can set to wake the application.

        Args:
            set_on_fork: Whether the event is always set in a forked child. Use this if it signals
                the loss of something that only the parent holds.

        Returns:
            An event that, unlike the standard one, never blocks the background thread, and also
            wakes gevent's greenlets.
        """
        return LossEvent() if set_on_fork else SharedEvent()

    def callback_starter(self, *, daemon: bool = False) -> Callable[[Callable[[], object]], object]:
        """Prepare to run application code outside the background thread.

        Call this from the application's thread, and the result from a coroutine.

        Args:
            daemon: Whether the program may exit while a callback is running.

        Returns:
            A function that starts its argument on a new thread, or under gevent in a new greenlet.
        """
        return callback_starter(daemon=daemon)

    def refresh_leader(self) -> None:
        """Have the thread ask who leads, without waiting for the result.

        The thread has its own connections. If it only waits for events, it cannot tell a frozen
        leader from keys that do not change.

        :meta private:
        """
        if thread := self._thread:
            thread.call_soon(self.kv._driver.refresh_members)

    def close(self) -> None:
        """Close the background client, and wait for the thread to exit.

        :meta private:
        """
        notice_fork()
        with self._mutex:
            self._is_closed = True
            thread = self._thread
        if thread is not None and not sys.is_finalizing():
            thread.call_soon(thread.stopping.set)
            thread.finalizer.detach()
            if thread.id != thread_id():
                thread.finished.wait()


class _RealTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose timers keep running while an application's test freezes the time."""

    def time(self) -> float:
        return monotonic_s()


class _LoopThread:
    """Runs an event loop until `stopping` is set or the owner is garbage collected."""

    def __init__(self, owner: BackgroundRunner) -> None:
        check_uwsgi_options()
        self._kv = owner.kv
        self._owner_process = current_process()
        self.stopping = asyncio.Event()
        self.finished = SharedEvent()
        self.id = 0
        self.loop = _RealTimeLoop(create_selector(unpatched("select", POLL_FUNCTION)))
        self._callbacks: deque[Callable[[], None]] = deque()
        # Only the loop holds a strong reference to the pipe, so the pipe is closed with the loop.
        pipe = open_pipe(WakePipe)
        self._pipe = weakref.ref(pipe)
        self.loop.add_reader(pipe.descriptor, self._run_callbacks, pipe)
        self.finalizer = weakref.finalize(owner, self.call_soon, self.stopping.set)
        self.finalizer.atexit = False
        start_thread(self._run)
        # gevent's event loop, the hub, must not exit while this thread may still call back.
        keep_hub_alive_until(self.finished)

    def _run(self) -> None:
        self.id = thread_id()
        try:
            # `Runner.run` would leave this thread listed in `threading.enumerate` forever.
            with asyncio.Runner(loop_factory=lambda: self.loop):
                self.loop.run_until_complete(self.stopping.wait())
                self.loop.run_until_complete(self._kv.close())
        finally:
            self.finished.set()

    def call_soon(self, function: Callable[[], None]) -> None:
        """Schedule a function on the loop from any thread, unless it is closed or the parent's.

        This avoids asyncio's `call_soon_threadsafe`, which ignores any `OSError` while it wakes the
        loop. An application's SIGALRM handler may raise `TimeoutError` at just that moment. That is
        a subclass of `OSError`, so the application would never see it.
        """
        if self._owner_process == current_process() and (pipe := self._pipe()):
            self._callbacks.append(function)
            pipe.wake()

    def _run_callbacks(self, pipe: WakePipe) -> None:
        pipe.clear()
        while self._callbacks:
            self._callbacks.popleft()()


class _Job[T]:
    """A coroutine that runs on the background thread while another thread waits for it.

    Unlike with `concurrent.futures`, the threads share no lock that an interrupted waiter could
    leave locked.
    """

    def __init__(self, thread: _LoopThread, work: Callable[[], Awaitable[T]]) -> None:
        self._thread = thread
        self._work = work
        self._context = copy_trace_context()
        self._task: asyncio.Task[T] | None = None
        self.finished = SharedEvent()
        # The list holds at most one result, which may be None.
        self._results: list[T] = []
        self._error: BaseException | None = None

    def wait(self) -> None:
        while not self._thread.finished.is_set() and not self.finished.wait(MAX_SLEEP_S):
            notice_fork()  # A signal handler or another greenlet may have forked meanwhile.

    def result(self) -> T:
        if not self._results:
            try:
                raise self._error or closed_error()
            finally:
                # Its traceback holds this job. A cycle would keep the callers' variables alive.
                self._error = None
        return self._results[0]

    # -- on the loop's thread --------------------------------------------------------------------
    def begin(self) -> None:
        if self._thread.stopping.is_set():
            self._finish()
        else:
            self._task = self._context.run(start_task, self._work())
            self._task.add_done_callback(self._finish)

    def cancel(self) -> None:
        """Cancel the task once it has run up to its first suspension.

        The delay lets a coroutine that releases a lock or lease start its request first.
        """
        if self._task is None:
            self._finish()
        else:
            self._thread.loop.call_soon(self._task.cancel)

    def _finish(self, task: asyncio.Task[T] | None = None) -> None:
        """Store the task's outcome, and wake the waiting thread."""
        if task is not None and not task.cancelled():
            self._error = task.exception()
            self._results = [] if self._error else [task.result()]
        # Free the task on this thread. Python ignores exceptions in finalizers, so if the task's
        # finalizer ran on the main thread, a KeyboardInterrupt at that moment would be lost.
        self._task = None
        if task is None:
            self.finished.set()
        else:
            # Wake the caller only once the loop has dropped the task and this job. They may refer
            # to an error of the caller's, and must not be the last to keep its variables alive.
            self._thread.loop.call_soon(self.finished.set)
