"""A permit: the key and lease of one holder of a semaphore or read-write lock."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from dkv import lowlevel
from dkv._compat import timers
from dkv.client import (
    AsyncClient,
    AsyncPermit,
    Compacted,
    Compare,
    Denied,
    Do,
    If,
    LeaseLost,
    Outcome,
    RequestError,
    background_work,
)
from dkv.recipes._base import RetryPause, logger, to_text

# A holder starts to watch its key after this delay, so briefly held permits need no watch.
_WATCH_DELAY_S = 0.25
# How long a release waits for a read of its key. After that, the valid lease is evidence enough.
_VERIFY_TIMEOUT_S = 1.0
_KEY_CHANGED = "its key was deleted or overwritten, or its lease was revoked"


class SharedPermit(AsyncPermit):
    """A holder's key. The permit is lost if its lease is lost, or if anyone changes the key.

    Args:
        kv: The client.
        prefix: The start of the key, to which the lease id is appended.
        ttl: The lease's time to live, in seconds.
        description: Names the recipe in error messages.
    """

    def __init__(self, kv: AsyncClient, prefix: bytes, ttl: float, description: str) -> None:
        super().__init__(description)
        self._kv = kv
        self._lease = lowlevel.txn_lease(kv, ttl, on_lost=lambda _lease: self._on_lease_lost())
        self._key = b"%b%x" % (prefix, self._lease.id)
        self._watcher: asyncio.Task[None] | None = None
        self._loss_message = ""

    @property
    def remaining(self) -> float:
        """Seconds for which the permit is guaranteed not to expire, or 0 if it is not held."""
        return 0.0 if self._loss_message else self._lease.remaining

    def _fence(self) -> Compare:
        return If.mod_revision(self._key) == self.token

    def check(self) -> None:
        """Raise `LeaseLost` unless the permit is held."""
        if self._loss_message:
            raise LeaseLost(self._loss_message)
        self._lease.check()

    async def create(self, when: Sequence[Compare], read: Do) -> Outcome:
        """Grant the lease and create the key in one transaction, if the conditions hold.

        Unless a condition fails or the transaction is rejected, the caller must call `release`.
        That also settles a transaction whose outcome is unknown, which it cannot overtake.

        Args:
            when: The conditions.
            read: Runs just before the key is created. Its result follows that of the grant.
        """
        put = Do.put(self._key, lowlevel.default_lock_value(self._kv), lease=self._lease)
        outcome = await self._lease.grant(when, [read, put])
        if outcome:
            self.token = outcome.store_revision
            self._watcher = lowlevel.create_task(self._kv, self._watch_key())
        return outcome

    async def _release_and_verify(self) -> bool:
        try:
            outcome = await self._kv.txn(
                [self.held], consistency="linearizable", timeout=_VERIFY_TIMEOUT_S
            )
        except RequestError:
            return True  # The lease was valid when the block finished.
        else:
            # A release by another task may have overtaken the read.
            return outcome.succeeded or (self._is_released and not self.lost.is_set())
        finally:
            await self.release()

    async def _revoke(self) -> None:
        lowlevel.claim_loop(self._kv)
        self._stop_watching()
        await self._lease.revoke()

    def _stop_watching(self) -> None:
        if self._watcher is not None:
            self._watcher.cancel()

    def _on_lease_lost(self) -> None:
        if not self._loss_message:
            self._stop_watching()
            self._report_loss()

    async def _watch_key(self) -> None:
        await timers.sleep(_WATCH_DELAY_S)
        self._mark_lost(await self._wait_for_loss())
        await self._lease.revoke()

    def _mark_lost(self, reason: str) -> None:
        if not self._loss_message:
            self._loss_message = f"permit {to_text(self._key)!r} is not held: {reason}"
            logger.warning("%s", self._loss_message)
            with background_work(traced=True):
                self._report_loss()

    async def _wait_for_loss(self) -> str:
        """Return the reason once the key has changed, or a change could go unnoticed."""
        pause = RetryPause(self._kv, f"watch the key of {self._description}")
        while True:
            try:
                outcome = await self._kv.txn([self.held], consistency="linearizable")
                if not outcome:
                    return _KEY_CHANGED
                await wait_for_change(self._kv, outcome.store_revision, pause, key=self._key)
            except Denied as error:
                return str(error)
            except RequestError as error:
                await pause.after(error)


async def wait_for_change(
    kv: AsyncClient,
    revision: int,
    pause: RetryPause,
    *,
    key: bytes | None = None,
    prefix: bytes | None = None,
) -> None:
    """Return when a key or prefix may have changed since `revision`, and must be read again.

    Once the watch has started, the wait is normal, which is recorded in the caller's `pause`.
    """
    # A compaction or a restore may have removed the change from the history.
    with suppress(Compacted):
        async with kv.watch(key, prefix=prefix, revision=revision + 1) as watch:
            pause.record_success()
            await watch.next()
