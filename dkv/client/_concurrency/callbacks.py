"""Run an application's log handlers and listeners away from the client's own work.

Such code may block, raise or call the client. Inside the engine it would delay lease renewals, or
re-enter a method that is only half done.
"""

import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
lazy import logging

from dkv._compat.forks import register_fork_handler
from dkv._compat.gevent import callback_starter, thread_id, unpatched

# The levels of `logging`. Importing that module would slow down the start of every `dkvctl`.
DEBUG = 10
INFO = 20
WARNING = 30
# While a callback is blocked, the oldest callbacks beyond this number are dropped.
_MAX_QUEUED_CALLBACKS = 10_000


class CallbackQueue:
    """Runs callbacks in order, on a thread or greenlet that exists only while there are any.

    Attributes:
        worker_id: The id of the thread that is running the callbacks, or 0.
    """

    def __init__(self) -> None:
        self._start_worker = callback_starter()
        self.after_fork()
        register_fork_handler(self)

    def after_fork(self) -> None:
        """Leave the queued callbacks to the parent."""
        self._callbacks: deque[Callable[[], object]] = deque(maxlen=_MAX_QUEUED_CALLBACKS)
        # Only workers take this lock, so a signal handler cannot interrupt its holder.
        self._worker_lock = unpatched("_thread", "allocate_lock")()
        self.worker_id = 0

    def submit(self, callback: Callable[[], object]) -> None:
        """Queue a callback from any thread, without waiting for it."""
        self._callbacks.append(callback)
        if not self._worker_lock.locked() and not sys.is_finalizing():
            # If no thread can be started now, the next callback tries again.
            with suppress(RuntimeError):
                self._start_worker(self._run)

    def _run(self) -> None:
        lock = self._worker_lock
        while self._callbacks and lock.acquire(blocking=False):
            try:
                self.worker_id = thread_id()
                while self._callbacks:
                    self._callbacks.popleft()()
            except Exception:
                sys.excepthook(*sys.exc_info())
            finally:
                self.worker_id = 0
                lock.release()


class ClientLog:
    """Writes one client's records to the logger `dkv.client`, if that has a handler."""

    def __init__(self) -> None:
        self._queue = CallbackQueue()

    def is_enabled(self, level: int) -> bool:
        """Return whether the application has configured logging for this level."""
        if "logging" not in sys.modules:
            return False
        return client_logger().hasHandlers() and level >= client_logger().getEffectiveLevel()

    def write(self, level: int, message: str, *args: object) -> None:
        """Queue a record. The arguments are those of `logging.log`."""
        # A handler that calls the client would otherwise be fed its own retries without end.
        if level == DEBUG and self._queue.worker_id == thread_id():
            return
        if self.is_enabled(level):
            self._queue.submit(partial(client_logger().log, level, message, *args))


@cache
def client_logger() -> logging.Logger:
    """Return the client's logger. `logging` loads slowly, and most commands never need it."""
    return logging.getLogger("dkv.client")
