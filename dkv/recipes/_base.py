"""What the asynchronous recipes share: keys, retries, and the life cycle of a background task."""

import asyncio
import inspect
import logging
import math
import traceback
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from typing import Any, Self

from dkv import lowlevel
from dkv._compat import timers
from dkv._compat.failures import ungroup_exit
from dkv._compat.process_identity import current_process
from dkv._retry_log import RetryLog
from dkv.client import (
    AsyncClient,
    Code,
    Denied,
    DkvError,
    Invalid,
    Rejected,
    RequestError,
    Unavailable,
    Uncertain,
    background_work,
)
from dkv.lowlevel import BackgroundRunner

logger = logging.getLogger("dkv.recipes")

Key = str | bytes
# The errors of an outage, or of a lack of space. A call that waits tries again after these.
TRANSIENT_ERRORS = (Unavailable, Uncertain)
# A running recipe also outlasts a missing permission or an expired certificate. It has no caller
# to tell, and would otherwise stay stopped after an operator has cured the cause.
CURABLE_ERRORS = (*TRANSIENT_ERRORS, Denied)
# The client has already retried a failed call with backoff, so a short pause is enough.
RETRY_DELAY_S = 0.1
_NO_SPACE_DELAY_S = 0.5
# The client does not retry these rejections, and each denial adds a line to the node's audit log.
_REJECTED_DELAY_S = 5.0


class LoggedFailure(Exception):
    """Stands in for the error of a blocking function, whose own thread has logged and freed it.

    Attributes:
        type_name: The name of that error's type.
    """

    def __init__(self, type_name: str) -> None:
        super().__init__(type_name)
        self.type_name = type_name


class RetryPause(RetryLog):
    """Paces the retries of one action, and logs the causes that persist.

    Args:
        kv: The client.
        action: What is retried, to complete the sentence "cannot ...".
    """

    def __init__(self, kv: AsyncClient, action: str) -> None:
        super().__init__(action, partial(lowlevel.current_time, kv), logger.warning)

    async def after(self, error: DkvError) -> None:
        """Wait before the next attempt, after one that has failed with `error`."""
        self.record_failure(error)
        code = error.code if isinstance(error, RequestError) else None
        if isinstance(error, Denied | Invalid) or code is Code.LEASE_LIMIT_EXCEEDED:
            await timers.sleep(_REJECTED_DELAY_S)
        elif code in (Code.QUOTA_EXCEEDED, Code.DISK_LOW):
            await timers.sleep(_NO_SPACE_DELAY_S)
        else:
            await timers.sleep(RETRY_DELAY_S)


def is_out_of_space(error: RequestError) -> bool:
    """Return whether the quota or a disk has no room for a write, as it may for a smaller one."""
    return isinstance(error, Unavailable) and error.code in (Code.QUOTA_EXCEEDED, Code.DISK_LOW)


def require_async_client(kv: object, recipe: object) -> None:
    """Raise `TypeError` unless `kv` is an `AsyncClient`."""
    if not isinstance(kv, AsyncClient):
        name = type(recipe).__name__
        raise TypeError(
            f"{name} requires an AsyncClient, not {type(kv).__name__}; "
            f"with a Client, use {name.removeprefix('Async')}"
        )


def read_now(kv: AsyncClient) -> datetime:
    """Return the time of the client's wall clock, in UTC."""
    return datetime.fromtimestamp(lowlevel.wall_time(kv), UTC)


def read_now_ms(kv: AsyncClient) -> int:
    """Return the time of the client's wall clock, in Unix milliseconds."""
    return math.floor(lowlevel.wall_time(kv) * 1_000)


def to_bytes(key: Key) -> bytes:
    """Encode a key or value. This is the inverse of `to_text`."""
    if not isinstance(key, str | bytes):
        raise TypeError(f"expected str or bytes, not {type(key).__name__}; encode it first")
    return key.encode(errors="surrogateescape") if isinstance(key, str) else key


def to_text(key: bytes) -> str:
    """Decode a key. Bytes that are not UTF-8 become surrogates, as in file names (PEP 383)."""
    return key.decode(errors="surrogateescape")


def name_prefix(name: Key) -> bytes:
    """Return `name/`, the prefix of a recipe's keys. Raise `Invalid` if the name is empty."""
    if not (encoded := to_bytes(name).removesuffix(b"/")):
        raise Invalid(Code.BAD_REQUEST, "the name is empty; pass a name such as 'shop/cleanup'")
    return encoded + b"/"


def describe_error(error: BaseException) -> str:
    """Format an error and its stack. Omit the message of others' errors: it may quote a value."""
    message = f": {error}" if isinstance(error, DkvError) else ""
    stack = "".join(traceback.format_tb(error.__traceback__)).rstrip()
    return f"{type(error).__name__}{message}\n{stack}"


async def invoke(function: Callable[..., Any], *args: object) -> Any:
    """Call an application's function or coroutine function, and return its result."""
    with background_work(traced=True), ungroup_exit():
        result = function(*args)
        return await result if inspect.isawaitable(result) else result


class AsyncBackgroundRecipe(ABC):
    """A recipe that runs a task from `start` until it fails, or it or its client is closed.

    The task belongs to the process that started it. A forked child never cancels or awaits it.

    Args:
        kv: The client.
        description: Names the recipe in log and error messages, such as "cache 'config/'".
    """

    def __init__(self, kv: AsyncClient, description: str) -> None:
        require_async_client(kv, self)
        self._kv = kv
        self._description = description
        self._task: asyncio.Task[None] | None = None
        self._owner_process = current_process()
        self._runner: BackgroundRunner | None = None
        # Whether `start` no longer waits. From then on, errors are logged instead of raised.
        self._is_ready = False
        self._was_started_without_waiting = False
        self._is_closed = False
        self._error: BaseException | None = None
        self._changed = asyncio.Event()

    @abstractmethod
    async def _run(self) -> None:
        """Work until cancelled. Call `_set_ready` to let `start` return."""

    def _keep_alive(self, runner: BackgroundRunner) -> None:
        """Refer to a blocking recipe's runner, whose thread stops if it is garbage collected."""
        self._runner = runner

    @property
    def running(self) -> bool:
        """Whether the recipe has started in this process, and has not stopped."""
        return (
            self._task is not None
            and not self._task.done()
            and self._owner_process == current_process()
        )

    @property
    def _is_inherited(self) -> bool:
        """Whether the recipe was running at a fork, and this child has not started or closed it."""
        if self._owner_process == current_process() or self._task is None:
            return False
        return self._is_ready and not self._is_closed and not self._task.done()

    @property
    def error(self) -> BaseException | None:
        """The error that stopped the recipe, such as `Invalid`, or None."""
        return self._error

    async def start(self, *, wait: bool = True) -> Self:
        """Start the recipe and wait until it is ready, as `async with` does.

        If this fails or is cancelled, nothing keeps running, and you can call it again.

        Args:
            wait: If false, return at once, even if the cluster is down. The recipe then retries
                its first requests in the background, and logs why they fail.

        Returns:
            The recipe.

        Raises:
            Invalid: The recipe is already running.
            RequestError: The first requests failed, or the client is closed.
        """
        lowlevel.claim_loop(self._kv)
        if self.running:
            raise Invalid(
                Code.BAD_REQUEST, f"{self._description} is already running; start it only once"
            )
        self._is_ready = not wait
        self._was_started_without_waiting = not wait
        self._start_task()
        try:
            await asyncio.sleep(0)  # Even without `wait`, let the task set up its state.
            await self._wait_until(lambda: self._is_ready)
        except asyncio.CancelledError:
            await self.close()
            raise
        return self

    def _start_task(self) -> None:
        self._is_closed = False
        self._error = None
        self._changed = asyncio.Event()
        self._task = lowlevel.create_task(self._kv, self._run_and_record_error())
        self._task.add_done_callback(lambda _task: self._notify())
        self._owner_process = current_process()

    async def close(self) -> None:
        """Stop the recipe and wait for its cleanup, which continues if the caller is cancelled."""
        self._request_close()
        if self._task is not None and self.running and not self._is_waiting_for_caller():
            await asyncio.wait([self._task])

    def _request_close(self) -> None:
        if self._is_inherited:
            self._is_closed = True
        if self._task is None or not self.running:
            return
        lowlevel.claim_loop(self._kv)
        # A second cancellation would interrupt the cleanup.
        if not self._is_closed:
            self._is_closed = True
            self._task.cancel()

    def _prepare_exit(self, error_type: type[BaseException] | None) -> None:  # noqa: B027
        """Run before the end of a `with` block calls `close`, maybe on another thread."""

    def _is_waiting_for_caller(self) -> bool:
        """Return whether the recipe cannot stop until the current task continues."""
        return self._task is asyncio.current_task()

    async def wait_closed(self) -> None:
        """Wait until the recipe stops.

        Raises:
            Invalid: It has not been started, or runs only in the parent of this forked process.
            Exception: The error that stopped it, if any.
        """
        await self._wait_until(lambda: not self.running)
        self._check_started()
        if self._error is not None:
            raise self._error

    async def __aenter__(self) -> Self:
        if self._was_started_without_waiting and self.running:
            return self
        return await self.start()

    async def __aexit__(self, error_type: type[BaseException] | None, *_error: object) -> None:
        self._prepare_exit(error_type)
        await self.close()
        if error_type is None and self._error is not None:
            raise self._error

    async def _run_and_record_error(self) -> None:
        try:
            await self._run()
        except Exception as error:
            self._error = error
            # Until the recipe is ready, `start` raises the error instead.
            if self._is_ready:
                logger.exception("%s has stopped", self._description)

    @asynccontextmanager
    async def _child_task(
        self, coroutine: Coroutine[Any, Any, None]
    ) -> AsyncIterator[asyncio.Task[None]]:
        """Run a task until the block is left, and then raise the task's error, if it has one."""
        task = asyncio.create_task(coroutine)
        task.add_done_callback(lambda _task: self._notify())
        try:
            yield task
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        if not task.cancelled():
            task.result()

    def _set_ready(self) -> None:
        self._is_ready = True
        self._notify()

    def _notify(self) -> None:
        """Make the callers of `_wait_until` check their conditions again."""
        self._changed.set()
        self._changed.clear()

    async def _wait_until(
        self, condition: Callable[[], object], timeout: float | None = None
    ) -> bool:
        """Return whether a condition came true in time. Raise if the recipe stops first."""
        lowlevel.claim_loop(self._kv)
        try:
            async with timers.timeout(timeout):
                while not condition() and self.running:
                    await self._changed.wait()
        except TimeoutError:
            return False
        if not condition():
            self._check_running()
        return True

    def _check_started(self) -> None:
        if self._task is None:
            raise Invalid(
                Code.BAD_REQUEST,
                f"{self._description} has not been started; use it as a context manager, or call "
                "`start()` first",
            )
        self._check_not_inherited()

    def _check_not_inherited(self) -> None:
        if self._is_inherited:
            raise Invalid(
                Code.BAD_REQUEST,
                f"{self._description} was started before a fork, and runs only in the parent "
                "process; start it in this process",
            )

    def _check_running(self) -> None:
        if not self.running:
            self._check_not_inherited()
            raise self._error or Rejected(
                Code.CONNECTION_LOST,
                f"{self._description} is not running; start it, and keep its client open",
            )
