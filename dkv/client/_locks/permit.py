"""The interface that locks, semaphores and read-write locks share.

A lock object only describes what to acquire. Each acquisition creates a permit, which has all the
state of that acquisition, and is the only means of releasing it. A permit that was released or lost
is never held again, and a forked child holds none of its parent's permits.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from typing import Any, Self

from dkv._compat.failures import find_exit, ungroup_exit
from dkv._compat.process_identity import current_process
from dkv._errors import Code, Invalid, LeaseLost, LockTimeout, Rejected
from dkv.client._concurrency.block_slot import Block, BlockSlot
from dkv.client._engine import calls
from dkv.client._engine.calls import as_seconds
from dkv.client._lease import AsyncLossEvent
from dkv.client._locks.guard import async_guard
from dkv.client._locks.misuse import NotAPermit
from dkv.client._txn import Compare


class AsyncPermit(ABC):
    """The asynchronous version of `Permit`.

    Attributes:
        token: The fencing token.
        lost: An `asyncio.Event` that is set when the permit is lost.
    """

    def __init__(self, description: str) -> None:
        self.token = 0
        self.lost: asyncio.Event = AsyncLossEvent()
        self._description = description
        self._owner_process = current_process()
        self._on_lost: Callable[[Any], object] | None = None
        self._is_released = False
        self._has_finished_release = False
        # Why the permit was lost, if `_leave_block` has found that it was.
        self._loss_in_block = ""

    @property
    @abstractmethod
    def remaining(self) -> float:
        """Seconds for which the permit is guaranteed not to expire, or 0 if it is not held."""

    @property
    def held(self) -> Compare:
        """A transaction condition that is true only while the permit is held.

        Use it to fence writes to dkv itself, as in `kv.txn([permit.held], [...])`. It expands to
        at most three compares, which count toward the limit of 128 per transaction.

        Raises:
            LeaseLost: The permit belongs to the parent process.
        """
        if self._owner_process != current_process():
            self.check()
        return self._fence()

    @abstractmethod
    def _fence(self) -> Compare:
        """Return the condition for `held`."""

    @abstractmethod
    def check(self) -> None:
        """Check that the permit is held, without contacting the cluster.

        Raises:
            LeaseLost: It was lost or released, or belongs to the parent process.
        """

    @abstractmethod
    async def _revoke(self) -> None:
        """Revoke the permit's lease. The request must start before the first suspension."""

    @abstractmethod
    async def _release_and_verify(self) -> bool:
        """Call `release`, and return False if the cluster had already taken the permit away."""

    async def release(self) -> None:
        """Release the permit. A second call, or a call in a forked child, does nothing.

        The release continues if the caller is cancelled. If the cluster is unreachable, nothing is
        raised, and the permit expires after its TTL.
        """
        if self._has_finished_release or self._owner_process != current_process():
            return
        self._is_released = True
        try:
            await self._revoke()
        except Rejected:  # Another event loop is using the client, so the permit is still held.
            self._is_released = False
            raise
        self._has_finished_release = True

    async def __aenter__(self) -> Self:
        if not self.remaining:
            await self.release()
            self.check()
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _trace: object) -> None:
        await self._leave_block()
        self._raise_loss(error)

    def _hand_out(self, on_lost: Callable[[Any], object] | None) -> None:
        """Report a loss to this callback from now on. Failed attempts are never handed out."""
        self._on_lost = on_lost

    def _report_loss(self) -> None:
        """Set `lost` and call `on_lost`, once."""
        if self.lost.is_set():
            return
        self.lost.set()
        try:
            if self._on_lost is not None:
                with ungroup_exit():
                    self._on_lost(self)
        except BaseException as error:
            # The callback is not awaited, so even a `CancelledError` is its own failure.
            if find_exit(error) is not None:
                raise
            message = f"the `on_lost` callback of {self._description} has failed"
            loop = asyncio.get_running_loop()
            loop.call_exception_handler({"message": message, "exception": error})

    def _known_loss(self) -> str:
        """Return why this process has lost the permit, or "" if it holds or has released it."""
        if not self._is_released and self._owner_process == current_process():
            try:
                self.check()
            except LeaseLost as loss:
                return str(loss)
        return ""

    async def _leave_block(self) -> None:
        """Release the permit, and record in `_loss_in_block` whether it was held until now."""
        if not self.remaining:
            self._loss_in_block = self._known_loss()
            await self.release()
        elif not await self._release_and_verify():
            self._loss_in_block = "its key was deleted or overwritten, or its lease was revoked"
        if self._loss_in_block:
            self._report_loss()

    def _raise_loss(self, error: BaseException | None) -> None:
        """Raise `LeaseLost` if the permit was lost, or add a note to the `error` in flight."""
        # A `Client` that was closed inside the block could not run `_leave_block`.
        reason = self._loss_in_block or self._known_loss()
        if not reason:
            return
        message = (
            f"{self._description} was lost before its block finished: {reason}; another client "
            "may have held it, so check the work that it protected"
        )
        if error is None:
            raise LeaseLost(message)
        error.add_note(message)


class AsyncBaseLock(NotAPermit, ABC):
    """The asynchronous version of `BaseLock`."""

    def __init__(
        self,
        description: str,
        timeout: float | None,
        on_lost: Callable[[AsyncPermit], object] | None,
    ) -> None:
        calls.check_on_lost(on_lost)
        self._description = description
        self._timeout = wait_seconds(timeout)
        self._on_lost = on_lost
        self._slot: BlockSlot[AsyncPermit] = BlockSlot(description)

    @abstractmethod
    async def _acquire(self, seconds: float) -> AsyncPermit | None:
        """Return a permit that was checked since the last suspension, or None after `seconds`."""

    @abstractmethod
    async def locked(self, *, timeout: float | None = None) -> bool:
        """Ask the cluster whether `acquire` would have to wait.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            Whether the holders, in any process, leave no room, or others are already waiting.
        """

    async def acquire(self, timeout: float | None = None) -> AsyncPermit | None:
        """Wait for a permit.

        Args:
            timeout: Seconds to wait, where 0 tries once. Default: the object's `timeout`.

        Returns:
            The permit, which the caller must release, or None if the timeout expired.

        Raises:
            Unavailable: No node responded to the first attempt, and this object has never reached
                the cluster. In all other outages the method keeps waiting.
            Invalid: `timeout` is negative.
        """
        permit = await self._acquire(self._wait_seconds(timeout))
        if permit is not None:
            permit._hand_out(self._on_lost)
        return permit

    @async_guard
    async def hold(self, timeout: float | None = None) -> AsyncIterator[AsyncPermit]:
        """Hold a permit for one `with` block. Any number of tasks may do so at once.

        Args:
            timeout: Seconds to wait, where 0 tries once. Default: the object's `timeout`.

        Yields:
            The permit.

        Raises:
            LockTimeout: The timeout expired.
            LeaseLost: The permit was lost before the block finished.
            TypeError: The result decorates a generator function whose body it cannot protect.
        """
        async with await self._require_permit(timeout) as permit:
            yield permit

    async def __aenter__(self) -> AsyncPermit:
        block: Block[AsyncPermit] = Block()
        try:
            self._slot.occupy(block)
            block.permit = await self._require_permit()
        except BaseException:
            self._slot.vacate(block)
            raise
        return block.permit

    async def __aexit__(
        self, error_type: object, error: BaseException | None, trace: object
    ) -> None:
        if permit := self._slot.pop_permit():
            await permit.__aexit__(error_type, error, trace)

    async def _require_permit(self, timeout: float | None = None) -> AsyncPermit:
        if (permit := await self.acquire(timeout)) is None:
            raise self._timeout_error(timeout)
        return permit

    def _wait_seconds(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else wait_seconds(timeout)

    def _timeout_error(self, timeout: float | None) -> LockTimeout:
        seconds = self._wait_seconds(timeout)
        return LockTimeout(
            f"could not acquire {self._description} within {seconds:g}s; try again later, "
            "or increase `timeout`"
        )


def wait_seconds(timeout: float | None) -> float:
    """Validate how long to wait for a lock, and convert None to infinity."""
    seconds = float("inf") if timeout is None else as_seconds("timeout", timeout)
    # Reject True and -1, which would mean "wait forever" to `threading.Lock.acquire`.
    if isinstance(timeout, bool) or not seconds >= 0:
        message = (
            "`timeout` must be a non-negative number of seconds or None (no timeout), not "
            f"{timeout!r}"
        )
        raise Invalid(Code.BAD_REQUEST, message)
    return seconds
