"""What the blocking recipes share. Each runs an asynchronous recipe on the background thread."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Generic, Self, TypeVar

from dkv import _timers, lowlevel
from dkv._retry_log import RetryLog
from dkv.client import AsyncClient, Client, DkvError, Rejected
from dkv.lowlevel import BackgroundRunner
from dkv.recipes._base import RETRY_DELAY_S, AsyncBackgroundRecipe, logger

T = TypeVar("T")
InnerT = TypeVar("InnerT", bound=AsyncBackgroundRecipe)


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


def in_thread(
    background: BackgroundRunner, function: Callable[..., T]
) -> Callable[..., asyncio.Future[T]]:
    """Wrap application code so that it cannot block the thread that renews leases.

    Call this on the application's thread, and the result on the background thread.

    Returns:
        A function that starts `function` on a new daemon thread (or greenlet), and returns a future
        of its result. Cancelling the future does not stop the thread.

    Raises:
        TypeError: `function` is not a plain function.
    """
    require_plain_function(function)
    start_callback = background.callback_starter(daemon=True)

    def start(*args: object) -> asyncio.Future[T]:
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        start_callback(partial(run_into_future, partial(function, *args), future))
        return future

    return start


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

    def attempt(self, start: Callable[..., T], *args: object) -> T | None:
        """Try to start a call.

        Args:
            start: Starts the call without waiting for it, like the result of `in_thread`.
            *args: Its arguments.

        Returns:
            Its result, or None if no thread is available. Call `pause` before the next attempt.

        Raises:
            RuntimeError: The interpreter refuses threads because it is shutting down.
        """
        try:
            call = start(*args)
        except RuntimeError as error:
            # Before Python 3.13, only the message tells a shortage from a shutdown, which may
            # itself be waiting for this recipe.
            if "can't start new thread" not in str(error):
                raise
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
            await _timers.sleep(RETRY_DELAY_S)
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


class BackgroundRecipe(Generic[InnerT]):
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
        self._background.run_cleanup(self._inner.close)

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

    def __exit__(self, error_type: object, *_error: object) -> None:
        self.close()
        if error_type is None and self.error is not None:
            raise self.error
