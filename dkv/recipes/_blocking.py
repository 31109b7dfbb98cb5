"""What the blocking recipes share. Each runs an asynchronous recipe on the background thread."""

import asyncio
import inspect
import sys
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Self

from dkv import lowlevel
from dkv._compat import timers
from dkv._compat.process_identity import current_process
from dkv._retry_log import RetryLog
from dkv.client import AsyncClient, Client, DkvError, Rejected
from dkv.lowlevel import BackgroundRunner
from dkv.recipes._base import RETRY_DELAY_S, AsyncBackgroundRecipe, logger

LogFailure = Callable[[Exception], object]
# The asynchronous recipe that waits for the function that this thread or greenlet is running.
calling_recipe: ContextVar[AsyncBackgroundRecipe | None] = ContextVar("recipe", default=None)


def get_background(kv: object, recipe: object) -> BackgroundRunner:
    """Return the client's runner. Raise `TypeError` unless `kv` is a `Client`."""
    if not isinstance(kv, Client):
        name = type(recipe).__name__
        raise TypeError(
            f"{name} requires a Client, not {type(kv).__name__}; "
            f"with an AsyncClient, use Async{name}"
        )
    return lowlevel.background_runner(kv)


@contextmanager
def undo_on_interrupt(
    background: BackgroundRunner, undo: Callable[[], Awaitable[None]]
) -> Iterator[None]:
    """Wrap an acquisition, and run `undo` if the caller is interrupted.

    Ctrl-C may arrive just after the background thread has succeeded. The caller would never learn
    of it, and that thread would hold the resource forever.
    """
    try:
        yield
    except DkvError:
        raise
    except BaseException:
        background.run_cleanup(undo)
        raise


def require_plain_function(function: object) -> None:
    """Raise `TypeError` unless a thread can run this function."""
    if not callable(function) or inspect.iscoroutinefunction(function):
        raise TypeError(
            f"a blocking recipe requires a plain function, not {function!r}; "
            "for a coroutine function, use the recipe's Async class"
        )


class ThreadStarter:
    """Runs application code so that it cannot block the thread that renews leases.

    Freeing a function's result or error runs application code too, such as the `finally` block of a
    half-read generator. So both stay on the function's thread, which also logs the error.

    Create this on the application's thread, and use it on the background thread.

    Args:
        background: The client's runner.
    """

    def __init__(self, background: BackgroundRunner) -> None:
        self._start_callback = background.callback_starter(daemon=True)

    def start(
        self, function: Callable[[], object], log_failure: LogFailure
    ) -> asyncio.Future[str | None]:
        """Call a function on a new daemon thread, or under gevent in a new greenlet.

        Args:
            function: The function.
            log_failure: Called on the same thread with the function's error, unless the call has
                been abandoned, or is the copy in a forked child.

        Returns:
            A future of the name of the error's type, or of None if the function has returned. It
            is done once the result or error has been freed. Cancelling it abandons the call, but
            does not stop the thread.

        Raises:
            RuntimeError: No thread can be started.
        """
        future: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()
        owner_process = current_process()

        def log_unless_abandoned(error: Exception) -> None:
            if not future.done() and owner_process == current_process():
                log_failure(error)

        def run() -> str | None:
            # Resolving the future takes the current context's variables to the event loop, and
            # Sentry keeps its last error in one. The traceback keeps this frame, so naming the
            # context here would form a cycle.
            return copy_context().run(_call_and_log, function, log_unless_abandoned)

        self._start_callback(partial(run_into_future, run, future))
        return future


def _call_and_log(function: Callable[[], object], log_failure: LogFailure) -> str | None:
    try:
        function()
    except BaseException:
        # This frame is in the error's traceback, so the error gets no name here. A log handler
        # that reads `f_locals`, as Sentry's does, would keep that reference beyond this block.
        return _log_current_error(log_failure)
    return None


def _log_current_error(log_failure: LogFailure) -> str:
    """Log the error that is being handled, and return the name of its type."""
    raised = sys.exception()
    assert raised is not None
    error = _as_ordinary_error(raised)
    try:
        log_failure(error)
    except BaseException:
        # As the context of this error, the function's would leave the thread with it. It is not
        # printed either, because its message may quote a value.
        with suppress(BaseException):
            traceback.print_exc(chain=False)
    return type(error).__name__


class ThreadRetry:
    """Paces and logs a recipe's attempts to start calls while the process is short of threads.

    Args:
        kv: The client.
        description: Names the recipe in the log.
    """

    def __init__(self, kv: AsyncClient, description: str) -> None:
        action = f"start a thread for the {description}"
        self._log = RetryLog(action, partial(lowlevel.current_time, kv), logger.warning)
        self._paused_count = 0

    def attempt[T](self, start: Callable[..., T], *args: object) -> T | None:
        """Try to start a call.

        Args:
            start: Starts the call without waiting for it, like `ThreadStarter.start`.
            *args: Its arguments.

        Returns:
            Its result, or None if no thread is available. Call `pause` before the next attempt.

        Raises:
            PythonFinalizationError: The interpreter refuses threads because it is shutting down.
        """
        try:
            call = start(*args)
        except PythonFinalizationError:
            raise  # The shutdown may itself be waiting for this recipe.
        except RuntimeError as error:
            self._log.record_failure(error)
            return None
        # With fewer threads than calls, each of them would otherwise log an end of the shortage.
        if not self._paused_count:
            self._log.record_success()
        return call

    async def pause(self) -> None:
        """Wait after a failed attempt. Nothing announces that a thread has become available."""
        self._paused_count += 1
        try:
            await timers.sleep(RETRY_DELAY_S)
        finally:
            self._paused_count -= 1


def run_into_future(function: Callable[[], Any], future: asyncio.Future[Any]) -> None:
    """Call a function, and pass its outcome to a future of another thread's event loop."""
    try:
        resolve = partial(future.set_result, function())
    except BaseException as error:
        resolve = partial(future.set_exception, _as_ordinary_error(error))
    # The loop is closed if the client was closed in the meantime.
    with suppress(RuntimeError):
        future.get_loop().call_soon_threadsafe(_resolve_once, future, resolve)
    # The error's traceback holds this frame. A reference back to the error would keep the failed
    # function's variables alive until the cycle collector runs.
    del future, resolve


def _resolve_once(future: asyncio.Future[Any], resolve: Callable[[], None]) -> None:
    if not future.done():
        resolve()


def _as_ordinary_error(error: BaseException) -> Exception:
    """Wrap `SystemExit`, which would stop the loop, and `StopIteration`, which futures reject."""
    if isinstance(error, Exception) and not isinstance(error, StopIteration):
        return error
    wrapper = RuntimeError(f"the callback raised {type(error).__name__}")
    wrapper.__cause__ = error
    return wrapper


class BackgroundRecipe[InnerT: AsyncBackgroundRecipe]:
    """The blocking version of an `AsyncBackgroundRecipe`.

    Args:
        background: Runs the coroutines.
        inner: The asynchronous recipe, which uses `background.kv`.
    """

    def __init__(self, background: BackgroundRunner, inner: InnerT) -> None:
        self._background = background
        self._inner = inner
        self._inner._keep_alive(background)

    def _prepare_callbacks(self) -> None:
        """Run on the application's thread, before a call that may start or resume the recipe."""

    @property
    def running(self) -> bool:
        """Whether the recipe has started in this process, and has not stopped."""
        return self._inner.running

    @property
    def error(self) -> BaseException | None:
        """The error that stopped the recipe, such as `Invalid`, or None."""
        return self._inner.error

    def start(self, *, wait: bool = True) -> Self:
        """Start the recipe and wait until it is ready, as `with` does.

        If this fails or is interrupted, nothing keeps running, and you can call it again.

        Args:
            wait: If false, return at once, even if the cluster is down. The recipe then retries
                its first requests in the background, and logs why they fail.

        Returns:
            The recipe.

        Raises:
            Invalid: The recipe is already running.
            RequestError: The first requests failed, or the client is closed.
        """
        self._prepare_callbacks()
        with undo_on_interrupt(self._background, self._inner.close):
            self._background.run(partial(self._inner.start, wait=wait))
        return self

    def close(self) -> None:
        """Stop the recipe, and wait for its cleanup."""
        is_own_function = calling_recipe.get() is self._inner
        self._background.run_cleanup(self._request_close if is_own_function else self._inner.close)

    async def _request_close(self) -> None:
        self._inner._request_close()

    def wait_closed(self) -> None:
        """Wait until the recipe stops.

        Raises:
            Invalid: It has not been started, or runs only in the parent of this forked process.
            Exception: The error that stopped it, if any.
        """
        self._prepare_callbacks()
        # Closing the client is a normal way to stop.
        with suppress(Rejected):
            self._background.run(self._inner.wait_closed)
        self._inner._check_started()
        if self.error is not None:
            raise self.error

    def __enter__(self) -> Self:
        if self._inner._was_started_without_waiting and self.running:
            return self
        return self.start()

    def __exit__(self, error_type: type[BaseException] | None, *_error: object) -> None:
        self._inner._prepare_exit(error_type)
        self.close()
        if error_type is None and self.error is not None:
            raise self.error
