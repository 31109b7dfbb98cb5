"""The fair waiting line behind semaphores and read-write locks.

Holders and waiters have separate keys under the recipe's prefix:

    holders/MODE-LEASE    one permit for each holder (`permit.py`)
    waiters/LEASE         a plain lock, whose holder is the first waiter

A contender creates its permit in a transaction that counts the conflicting permits. That condition
alone enforces the limit. The plain lock adds fairness: a contender that finds no room, or finds
others waiting, must hold that lock to create its permit.

Only the first waiter watches the permits, and every other waiter watches its predecessor. So any
release wakes one waiter, which in turn wakes the next when it leaves the line. Apache Curator's
`InterProcessSemaphoreV2` also queues its waiters on a lock.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from dkv.client import AsyncClient, Code, Compare, Do, If, Item, LeaseLost, Page, Unavailable
from dkv.recipes.base import RETRY_DELAY_S, TRANSIENT_ERRORS, logger, to_text
from dkv.recipes.permit import Permit, wait_for_change

# How long an acquisition waits for a lease to be revoked. The revocation continues afterwards.
_CLEANUP_TIMEOUT_S = 1.0
# How long requests may continue after the timeout, as for a plain lock.
_REQUEST_GRACE_S = 2.0


class AdmissionRule(NamedTuple):
    """Admits a contender while fewer than `limit` permits conflict with it.

    Attributes:
        description: Names the recipe in log and error messages, such as "semaphore 'exports'".
        prefix: The prefix of the recipe's keys.
        mode: The start of the name of this contender's permit, such as b"read".
        conflicts_with: The mode of the conflicting permits, or empty bytes for all modes.
        limit: The number of conflicting permits at which the contender must wait.
        expects_same_mode: Whether a holder with another mode is worth a warning.
    """

    description: str
    prefix: bytes
    mode: bytes
    conflicts_with: bytes = b""
    limit: int = 1
    expects_same_mode: bool = False


class Contender:
    """Waits for and holds one permit at a time.

    Args:
        kv: The client.
        rule: When the contender is admitted.
        ttl: The time to live of its place in the line and of its permit, in seconds.
        on_lost: Called if the permit is lost after `acquire` has returned it.

    Attributes:
        permit: The permit, from acquisition until release. It may have been lost.
    """

    def __init__(
        self, kv: AsyncClient, rule: AdmissionRule, ttl: float, on_lost: Callable[[], None]
    ) -> None:
        self.permit: Permit | None = None
        self._kv = kv
        self._rule = rule
        self._ttl = ttl
        self._on_lost = on_lost
        self._line = kv.lock(rule.prefix + b"waiters", ttl=ttl)
        self._permit_prefix = b"%bholders/%b-" % (rule.prefix, rule.mode)
        self._conflict_prefix = b"%bholders/%b" % (rule.prefix, rule.conflicts_with)
        # The permit that `acquire` is creating, and must revoke unless it returns it.
        self._pending: Permit | None = None
        self._deadline = math.inf
        self._has_reached_cluster = False
        self._has_warned = False

    async def acquire(self, timeout: float | None) -> int:
        """Return the fencing token of a new permit, or 0 after `timeout` seconds."""
        now = asyncio.get_running_loop().time()
        self._deadline = math.inf if timeout is None else now + timeout
        # A single try has no time limit of its own, and leaves it to the client's timeout.
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout + _REQUEST_GRACE_S if timeout else None):
                return await self._attempt_until_deadline()
        if self._has_reached_cluster:
            return 0
        raise Unavailable(
            Code.CONNECTION_LOST,
            f"the cluster did not respond within the timeout of {self._rule.description}; check "
            "the endpoints and the cluster's health",
        )

    async def _attempt_until_deadline(self) -> int:
        while True:
            try:
                return await self._attempt()
            except (LeaseLost, *TRANSIENT_ERRORS) as error:
                # Like a plain lock, report a wrong endpoint, but wait through later outages.
                if isinstance(error, Unavailable) and not self._has_reached_cluster:
                    raise
                logger.debug("attempt to acquire %s failed: %s", self._rule.description, error)
            finally:
                await self._revoke_pending()
            if self._time_left() == 0:
                return 0
            await asyncio.sleep(RETRY_DELAY_S)

    async def release(self) -> None:
        """Revoke the permit, if any. This continues if the caller is cancelled."""
        if (permit := self.permit) is not None:
            self.permit = None
            await permit.revoke()

    async def must_wait(self) -> bool:
        """Return whether a new contender would find others waiting, or no room."""
        has_waiters = await self._line.locked()
        self._has_reached_cluster = True
        return has_waiters or not self._has_room(await self._read_conflicts())

    def _time_left(self) -> float | None:
        if self._deadline == math.inf:
            return None
        return max(self._deadline - asyncio.get_running_loop().time(), 0.0)

    async def _attempt(self) -> int:
        permit = await self._try_without_waiting() or await self._wait_in_line()
        if permit is None:
            return 0
        # The process may have been paused since the permit was created.
        permit.check()
        self._pending = None
        self.permit = permit
        return permit.token

    async def _try_without_waiting(self) -> Permit | None:
        return None if await self.must_wait() else await self._create_permit()

    async def _wait_in_line(self) -> Permit | None:
        if self._time_left() == 0 or not await self._line.acquire(self._time_left()):
            return None
        try:
            return await self._wait_for_room()
        finally:
            await _clean_up(self._line.release())

    async def _wait_for_room(self) -> Permit | None:
        """Wait as the first in line. Raise `LeaseLost` if that place is lost."""
        while self._time_left() != 0:
            self._line.check()
            try:
                conflicts = await self._read_conflicts()
                if not self._has_room(conflicts):
                    await self._wait_for_release(conflicts.revision)
                    continue
                if permit := await self._create_permit(self._line.held):
                    return permit
            except TRANSIENT_ERRORS:
                await self._revoke_pending()
            await asyncio.sleep(RETRY_DELAY_S)
        return None

    async def _wait_for_release(self, revision: int) -> None:
        """Return when a conflicting permit changes, the place in line is lost, or time is up."""
        change = asyncio.create_task(
            wait_for_change(self._kv, revision, prefix=self._conflict_prefix)
        )
        loss = asyncio.create_task(self._line.lost.wait())
        try:
            await asyncio.wait(
                [change, loss], timeout=self._time_left(), return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            change.cancel()
            loss.cancel()
        if change.done():
            change.result()  # Raises if the watch has failed.

    def _has_room(self, conflicts: Page) -> bool:
        return (conflicts.total or 0) < self._rule.limit

    async def _read_conflicts(self) -> Page:
        """Read the conflicting permits, deleting any that a put has detached from their lease."""
        while True:
            page = await self._kv.page(
                self._conflict_prefix,
                limit=self._rule.limit,
                keys_only=True,
                total=True,
                consistency="linearizable",
            )
            # Such a key is no longer held, and would never expire.
            detached = [item for item in page.items if not item.lease]
            if not detached:
                self._warn_of_other_modes(page.items)
                return page
            for item in detached:
                await self._kv.txn([If.lease(item.key) == 0], [Do.delete(item.key)])

    def _warn_of_other_modes(self, holders: Sequence[Item]) -> None:
        if self._has_warned or not self._rule.expects_same_mode:
            return
        if others := [item for item in holders if not item.key.startswith(self._permit_prefix)]:
            self._has_warned = True
            logger.warning(
                "%s has limit %d here, but holder %r has another; use the same limit everywhere",
                self._rule.description,
                self._rule.limit,
                to_text(others[0].key),
            )

    async def _create_permit(self, *conditions: Compare) -> Permit | None:
        self._pending = Permit(self._kv, self._permit_prefix, self._ttl, self._report_loss)
        has_room = If.count(self._conflict_prefix) < self._rule.limit
        if not await self._pending.create([has_room, *conditions]):
            await self._revoke_pending()
        return self._pending

    async def _revoke_pending(self) -> None:
        if (permit := self._pending) is not None:
            self._pending = None
            await _clean_up(permit.revoke())

    def _report_loss(self, permit: Permit) -> None:
        if permit is self.permit:
            self._on_lost()


async def _clean_up(revocation: Awaitable[None]) -> None:
    """Start a revocation, but do not let an outage delay the caller for long."""
    with suppress(TimeoutError):
        async with asyncio.timeout(_CLEANUP_TIMEOUT_S):
            await revocation
