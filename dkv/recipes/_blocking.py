"""What the blocking recipes share. Each runs an asynchronous recipe on the background thread."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Generic, Self, TypeVar

from dkv import lowlevel
from dkv.client import Client, DkvError, Rejected
from dkv.lowlevel import BackgroundRunner
from dkv.recipes._base import AsyncBackgroundRecipe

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


def run_into_future(function: Callable[[], Any], future: asyncio.Future[Any]) -> None:
    """Call a function, and pass its outcome to a future of another thread's event loop."""
    try:
        resolve = partial(future.set_result, function())
    except BaseException as error:
        resolve = partial(future.set_exception, _as_ordinary_error(error))
    # The loop is closed if the client was closed in the meantime.
    with suppress(RuntimeError):
        future.get_loop().call_soon_threadsafe(lambda: future.done() or resolve())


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
