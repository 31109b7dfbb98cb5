"""The interface of a semaphore, and of each side of a read-write lock.

It follows `dkv.client.Lock`, except that several tasks or threads may use one object at once, as
they would an `asyncio.Semaphore`. Each of them then gets its own contender (`waiting_line.py`).
"""

import asyncio
import inspect
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, TypeVar
from weakref import WeakKeyDictionary

from dkv.client import AsyncClient, BackgroundRunner, Code, Compare, Invalid, LeaseLost, LockTimeout
from dkv.recipes.blocking import undo_on_interrupt
from dkv.recipes.permit import Permit
from dkv.recipes.waiting_line import AdmissionRule, Contender

EventT = TypeVar("EventT", bound=asyncio.Event | threading.Event)


@dataclass(frozen=True)
class LockOptions:
    """The keyword arguments of `Semaphore` and `ReadWriteLock`."""

    ttl: float
    timeout: float | None
    on_lost: Callable[[Any], object] | None

    def __post_init__(self) -> None:
        _check_timeout(self.timeout)
        on_lost = self.on_lost
        if on_lost is not None and (not callable(on_lost) or inspect.iscoroutinefunction(on_lost)):
            raise TypeError(f"`on_lost` must be a plain function, not {on_lost!r}")


def _check_timeout(timeout: object) -> None:
    # Reject True and -1, which would mean "wait forever" to `threading.Lock.acquire`.
    if timeout is not None and (
        isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout >= 0
    ):
        raise Invalid(
            Code.BAD_REQUEST,
            f"`timeout` is {timeout!r}; pass a non-negative number of seconds, or None",
        )


@dataclass
class _CallerState(Generic[EventT]):
    """What one task or thread waits for or holds."""

    contender: Contender
    lost: EventT
    is_waiting: bool = False
    is_in_block: bool = False

    @property
    def is_in_use(self) -> bool:
        return self.is_waiting or self.is_in_block or self.contender.permit is not None

    async def acquire(self, timeout: float | None) -> int:
        # Forget the previous permit first, so that a late report of its loss cannot set the event.
        await self.contender.release()
        self.lost.clear()
        return await self.contender.acquire(timeout)


class _SharedLockBase(ABC, Generic[EventT]):
    """Finds the calling task's or thread's permit.

    Until two callers overlap there is a single state, so any task or thread can inspect or release
    the permit. From then on, guessing could release another caller's permit, so each sees its own.
    """

    def __init__(self, kv: AsyncClient, rule: AdmissionRule, options: LockOptions) -> None:
        self._kv = kv
        self._rule = rule
        self._options = options
        self._mutex = threading.Lock()
        self._first_state = self._create_state()
        self._first_caller: object = None
        self._is_shared = False
        self._states: WeakKeyDictionary[object, _CallerState[EventT]] = WeakKeyDictionary()

    @abstractmethod
    def _get_caller(self) -> object:
        """Return the current task or thread."""

    @abstractmethod
    def _create_event(self) -> EventT:
        """Return a new event for `lost`."""

    @abstractmethod
    def _start_callback(self, callback: Callable[[], object]) -> None:
        """Schedule the application's `on_lost` callback."""

    @property
    def lost(self) -> EventT:
        """An event that is set when the permit is lost."""
        return self._get_state().lost

    @property
    def remaining(self) -> float:
        """Seconds for which the permit is guaranteed not to expire, or 0 if it is not held."""
        permit = self._get_state().contender.permit
        return permit.remaining if permit else 0.0

    @property
    def token(self) -> int:
        """The fencing token, which exceeds those of all earlier acquisitions, or 0 if not held."""
        permit = self._get_state().contender.permit
        return permit.token if permit and permit.remaining else 0

    @property
    def held(self) -> Compare:
        """A transaction condition that is true only while the permit is held.

        Raises:
            LeaseLost: No permit was acquired, or it was released.
        """
        return self._require_permit().held

    def check(self) -> None:
        """Check that the permit is held, without contacting the cluster.

        Raises:
            LeaseLost: It is not held.
        """
        self._require_permit().check()

    def _require_permit(self) -> Permit:
        if (permit := self._get_state().contender.permit) is None:
            raise LeaseLost(f"{self._rule.description} is not held; acquire it first")
        return permit

    def _create_state(self) -> _CallerState[EventT]:
        lost = self._create_event()
        on_lost = partial(self._report_loss, lost)
        return _CallerState(Contender(self._kv, self._rule, self._options.ttl, on_lost), lost)

    def _report_loss(self, lost: EventT) -> None:
        if lost.is_set():
            return
        lost.set()
        if self._options.on_lost is not None:
            self._start_callback(partial(self._options.on_lost, self))

    def _get_state(self) -> _CallerState[EventT]:
        if not self._is_shared:
            return self._first_state
        caller = self._get_caller()
        if caller not in self._states:
            raise Invalid(
                Code.BAD_REQUEST,
                f"several tasks or threads share this {self._rule.description}, and the caller "
                "has not acquired it; use it where it was acquired, or create separate objects",
            )
        return self._states[caller]

    def _assign_state(self) -> _CallerState[EventT]:
        """Return the state with which the caller is to acquire a permit."""
        caller = self._get_caller()
        if not self._is_shared:
            first = self._first_state
            if caller is self._first_caller or not first.is_in_use:
                self._first_caller = caller
                return first
            self._states[self._first_caller] = first
            self._is_shared = True
        if caller not in self._states:
            self._states[caller] = self._create_state()
        return self._states[caller]

    @contextmanager
    def _acquiring(self) -> Iterator[_CallerState[EventT]]:
        """Reserve a state for the caller while it waits."""
        with self._mutex:
            state = self._assign_state()
            if state.is_waiting or self.remaining:
                raise Invalid(
                    Code.BAD_REQUEST,
                    f"the caller already holds {self._rule.description}, which is not reentrant; "
                    "release it first, or use another object",
                )
            state.is_waiting = True
        try:
            yield state
        finally:
            state.is_waiting = False

    def _choose_timeout(self, timeout: float | None) -> float | None:
        _check_timeout(timeout)
        return self._options.timeout if timeout is None else timeout

    def _enter_block(self, token: int) -> int:
        if not token:
            raise LockTimeout(
                f"{self._rule.description} was not acquired within {self._options.timeout:g} s; "
                "try again, or increase `timeout`"
            )
        self._get_state().is_in_block = True
        return token

    @contextmanager
    def _leaving_block(self, error: BaseException | None) -> Iterator[Permit | None]:
        """Yield the permit to verify. Raise its loss, or note it on the `error` in flight."""
        state = self._get_state()
        permit = state.contender.permit
        try:
            yield None if permit is None or permit.is_inherited else permit
        except LeaseLost as loss:
            self._report_loss(state.lost)
            message = (
                f"{self._rule.description} was lost before its block finished ({loss}); "
                "check the work that it protected"
            )
            if error is None:
                raise LeaseLost(message) from None
            error.add_note(message)
        finally:
            state.is_in_block = False


class AsyncSharedLock(_SharedLockBase[asyncio.Event]):
    """The asynchronous version of `SharedLock`."""

    def _get_caller(self) -> object:
        return asyncio.current_task()

    def _create_event(self) -> asyncio.Event:
        return asyncio.Event()

    def _start_callback(self, callback: Callable[[], object]) -> None:
        asyncio.get_running_loop().call_soon(callback)

    async def acquire(self, timeout: float | None = None) -> int:
        """Wait for a permit.

        Args:
            timeout: Seconds to wait, where 0 tries once. Default: the object's timeout.

        Returns:
            The fencing token, or 0 if the timeout expired.

        Raises:
            Unavailable: No node responded to the first request. In later outages, the method keeps
                waiting.
            Invalid: The caller already holds a permit of this object, or `timeout` is negative.
        """
        with self._acquiring() as state:
            return await state.acquire(self._choose_timeout(timeout))

    async def release(self) -> None:
        """Release the permit, if it was acquired.

        The release continues if the caller is cancelled. If the cluster is unreachable, nothing is
        raised, and the permit expires after its TTL.
        """
        await self._get_state().contender.release()

    async def locked(self) -> bool:
        """Ask the cluster whether `acquire` would have to wait.

        Returns:
            Whether the holders leave no room, or others are already waiting.
        """
        return await self._first_state.contender.must_wait()

    async def __aenter__(self) -> int:
        return self._enter_block(await self.acquire())

    async def __aexit__(self, _type: object, error: BaseException | None, _trace: object) -> None:
        with self._leaving_block(error) as permit:
            try:
                if permit is not None:
                    await permit.verify()
            finally:
                await self.release()


class SharedLock(_SharedLockBase[threading.Event]):
    """A `Semaphore`, or one side of a `ReadWriteLock`. Each holder has a permit.

    A `with` block yields the fencing token. Entering it raises `LockTimeout` if the timeout
    expires. Leaving it raises `LeaseLost` if the permit was lost and no exception is in flight.

    Several threads (or tasks) may use one object. Once two have overlapped, the methods and
    properties refer to the caller's own permit, and raise `Invalid` if it never called `acquire`.
    """

    def __init__(
        self, background: BackgroundRunner, rule: AdmissionRule, options: LockOptions
    ) -> None:
        self._background = background
        self._callback_starter = background.callback_starter()
        super().__init__(background.kv, rule, options)

    def _get_caller(self) -> object:
        return threading.current_thread()

    def _create_event(self) -> threading.Event:
        return self._background.create_event()

    def _start_callback(self, callback: Callable[[], object]) -> None:
        self._callback_starter(callback)

    def acquire(self, timeout: float | None = None) -> int:
        """Wait for a permit.

        Args:
            timeout: Seconds to wait, where 0 tries once. Default: the object's timeout.

        Returns:
            The fencing token, or 0 if the timeout expired.

        Raises:
            Unavailable: No node responded to the first request. In later outages, the method keeps
                waiting.
            Invalid: The caller already holds a permit of this object, or `timeout` is negative.
        """
        with (
            self._acquiring() as state,
            undo_on_interrupt(self._background, state.contender.release),
        ):
            return self._background.run(state.acquire, self._choose_timeout(timeout))

    def release(self) -> None:
        """Release the permit, if it was acquired.

        If the cluster is unreachable, nothing is raised, and the permit expires after its TTL.
        """
        self._background.run_cleanup(self._get_state().contender.release)

    def locked(self) -> bool:
        """Ask the cluster whether `acquire` would have to wait.

        Returns:
            Whether the holders leave no room, or others are already waiting.
        """
        return self._background.run(self._first_state.contender.must_wait)

    def __enter__(self) -> int:
        return self._enter_block(self.acquire())

    def __exit__(self, _type: object, error: BaseException | None, _trace: object) -> None:
        with self._leaving_block(error) as permit:
            try:
                if permit is not None:
                    # A closed client can run nothing, and has lost the permit.
                    permit.check()
                    self._background.run_cleanup(permit.verify)
            finally:
                self.release()
