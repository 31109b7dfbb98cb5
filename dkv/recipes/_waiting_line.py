"""The fair waiting line behind semaphores and read-write locks.

Holders and waiters have separate keys under the recipe's prefix:

    holders/MODE-LEASE    one permit for each holder (`_permit.py`)
    waiters/LEASE         a plain lock, whose holder is the first waiter

A contender creates its permit in a transaction that counts the conflicting permits. That condition
alone enforces the limit. The plain lock adds fairness: the transaction also requires that nobody
waits, or that the contender holds that lock. Without contention, it is the only request.

Only the first waiter watches the permits, and every other waiter watches its predecessor. So any
release wakes one waiter, which in turn wakes the next when it leaves the line. Apache Curator's
`InterProcessSemaphoreV2` also queues its waiters on a lock.

In one queue whose oldest keys are the holders, each waiter would have to list the queue for its
rank. With all holders in one key, a release would wake everybody, and dead holders would not
expire. Contenders may have different limits, so that a rolling deployment can change it.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

from dkv import lowlevel
from dkv._compat import timers
from dkv.client import (
    AsyncBaseLock,
    AsyncClient,
    AsyncPermit,
    Code,
    Compare,
    Do,
    If,
    Item,
    LeaseLost,
    Page,
    Rejected,
    Unavailable,
)
from dkv.recipes._base import RETRY_DELAY_S, TRANSIENT_ERRORS, RetryPause, logger, to_text
from dkv.recipes._permit import SharedPermit, wait_for_change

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


class SharedLock(AsyncBaseLock):
    """A semaphore, or one side of a read-write lock. Each acquisition has its own `Contender`.

    Args:
        kv: The client.
        rule: When a contender is admitted.
        ttl: The time to live of a place in the line and of a permit, in seconds.
        timeout: Seconds to wait for a permit, or None.
        on_lost: Called with a permit that is lost.
    """

    def __init__(
        self,
        kv: AsyncClient,
        rule: AdmissionRule,
        ttl: float,
        timeout: float | None,
        on_lost: Callable[[AsyncPermit], object] | None = None,
    ) -> None:
        super().__init__(rule.description, timeout, on_lost)
        self._line = WaitingLine(kv, rule, ttl)

    async def _acquire(self, seconds: float) -> AsyncPermit | None:
        return await Contender(self._line).acquire(seconds)

    async def locked(self, *, timeout: float | None = None) -> bool:
        """Ask the cluster whether `acquire` would have to wait.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            Whether the holders, in any process, leave no room, or others are already waiting.
        """
        return await self._line.must_wait(timeout)


class WaitingLine:
    """Reads the waiters and the permits, for all contenders of one `SharedLock`."""

    def __init__(self, kv: AsyncClient, rule: AdmissionRule, ttl: float) -> None:
        self.kv = kv
        self.rule = rule
        self.ttl = ttl
        self.waiters = kv.lock(rule.prefix + b"waiters", ttl=ttl)
        self.is_empty = If.count(rule.prefix + b"waiters/") == 0
        self.permit_prefix = b"%bholders/%b-" % (rule.prefix, rule.mode)
        self.conflict_prefix = b"%bholders/%b" % (rule.prefix, rule.conflicts_with)
        self.has_reached_cluster = False
        self.pause = RetryPause(kv, f"acquire {rule.description}")
        self._has_warned = False

    async def must_wait(self, timeout: float | None = None) -> bool:
        """Return whether a new contender would find others waiting, or no room."""
        has_waiters = await self.waiters.locked(timeout=timeout)
        self.has_reached_cluster = True
        return has_waiters or not self.has_room(await self.read_conflicts(timeout))

    def has_room(self, conflicts: Page) -> bool:
        """Return whether the result of `read_conflicts` admits another contender."""
        return (conflicts.total or 0) < self.rule.limit

    async def read_conflicts(self, timeout: float | None = None) -> Page:
        """Read the conflicting permits, deleting any that a put has detached from their lease."""
        while True:
            page = await self.kv.page(
                self.conflict_prefix,
                limit=self.rule.limit,
                keys_only=True,
                total=True,
                consistency="linearizable",
                timeout=timeout,
            )
            # Such a key is no longer held, and would never expire.
            detached = [item for item in page.items if not item.lease]
            if not detached:
                self.warn_of_other_modes(page.items)
                return page
            for item in detached:
                await self.kv.txn([If.lease(item.key) == 0], [Do.delete(item.key)], timeout=timeout)

    def warn_of_other_modes(self, holders: Sequence[Item]) -> None:
        """Log once that one of these holders has another limit, if the rule expects the same."""
        if self._has_warned or not self.rule.expects_same_mode:
            return
        if others := [item for item in holders if not item.key.startswith(self.permit_prefix)]:
            self._has_warned = True
            logger.warning(
                "%s has limit %d here, but holder %r has another; use the same limit everywhere",
                self.rule.description,
                self.rule.limit,
                to_text(others[0].key),
            )


class Contender:
    """One call of `acquire`."""

    def __init__(self, line: WaitingLine) -> None:
        self._line = line
        self._kv = line.kv
        self._rule = line.rule
        # The permit that `acquire` is creating, and must revoke unless it returns it.
        self._pending: SharedPermit | None = None
        self._deadline = math.inf

    async def acquire(self, seconds: float) -> SharedPermit | None:
        """Return a new permit, or None after `seconds`, which may be infinite."""
        self._deadline = timers.now() + seconds
        # A single try has no time limit of its own, and leaves it to the client's timeout.
        with suppress(TimeoutError):
            async with timers.timeout(
                seconds + _REQUEST_GRACE_S if 0 < seconds < math.inf else None
            ):
                return await self._attempt_until_deadline()
        if self._line.has_reached_cluster:
            return None
        raise Unavailable(
            Code.CONNECTION_LOST,
            f"the cluster did not respond within the timeout of {self._rule.description}; check "
            "the endpoints and the cluster's health",
        )

    async def _attempt_until_deadline(self) -> SharedPermit | None:
        while True:
            try:
                return await self._attempt()
            except (LeaseLost, *TRANSIENT_ERRORS) as error:
                # Like a plain lock, report a wrong endpoint, but wait through later outages.
                if isinstance(error, Unavailable) and not self._line.has_reached_cluster:
                    raise
                self._line.pause.record_failure(error)
            finally:
                await self._revoke_pending()
            if self._time_left() == 0:
                return None
            await timers.sleep(RETRY_DELAY_S)

    def _time_left(self) -> float | None:
        if self._deadline == math.inf:
            return None
        return max(self._deadline - timers.now(), 0.0)

    async def _attempt(self) -> SharedPermit | None:
        permit = await self._try_without_waiting() or await self._wait_in_line()
        if permit is None:
            return None
        # The process may have been paused since the permit was created.
        permit.check()
        self._pending = None
        self._line.pause.record_success()
        return permit

    async def _try_without_waiting(self) -> SharedPermit | None:
        if self._time_left() == 0:
            # A single try reads first, as for a plain lock. Polling then writes nothing, and keys
            # that are detached from their lease cannot make every try fail.
            return None if await self._line.must_wait() else await self._create_permit()
        return await self._create_permit(self._line.is_empty)

    async def _wait_in_line(self) -> SharedPermit | None:
        if self._time_left() == 0:
            return None
        if (place := await self._line.waiters.acquire(self._time_left())) is None:
            return None
        try:
            with _release_on_close(self._kv, place):
                return await self._wait_for_room(place)
        finally:
            await _clean_up(place.release())

    async def _wait_for_room(self, place: AsyncPermit) -> SharedPermit | None:
        """Wait as the first in line. Raise `LeaseLost` if that place is lost."""
        has_tried = False
        while self._time_left() != 0:
            place.check()
            try:
                if not has_tried:  # While the line moves there is room, and a read would slow it.
                    has_tried = True
                    if permit := await self._create_permit(place.held):
                        return permit
                conflicts = await self._line.read_conflicts()
                if not self._line.has_room(conflicts):
                    await self._wait_for_release(place, conflicts.store_revision)
                    continue
                if permit := await self._create_permit(place.held):
                    return permit
            except TRANSIENT_ERRORS as error:
                self._line.pause.record_failure(error)
                await self._revoke_pending()
            await timers.sleep(RETRY_DELAY_S)
        return None

    async def _wait_for_release(self, place: AsyncPermit, revision: int) -> None:
        """Return when a conflicting permit changes, the place in line is lost, or time is up."""
        change = asyncio.create_task(
            wait_for_change(self._kv, revision, self._line.pause, prefix=self._line.conflict_prefix)
        )
        loss = asyncio.create_task(place.lost.wait())
        try:
            await timers.wait(
                [change, loss], timeout=self._time_left(), return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            change.cancel()
            loss.cancel()
        if change.done():
            change.result()  # Raises if the watch has failed.

    async def _create_permit(self, *conditions: Compare) -> SharedPermit | None:
        line = self._line
        self._pending = SharedPermit(self._kv, line.permit_prefix, line.ttl, self._rule.description)
        has_room = If.count(line.conflict_prefix) < self._rule.limit
        holders = Do.list(line.conflict_prefix, limit=self._rule.limit, keys_only=True)
        try:
            outcome = await self._pending.create([has_room, *conditions], holders)
        except Rejected as error:
            self._pending = None  # There is no lease to revoke.
            # More holders and waiters than the conditions can count are a reason to wait.
            if error.code is not Code.TXN_TOO_LARGE:
                raise
        else:
            if outcome:
                line.warn_of_other_modes(outcome.results[1].items)
            else:
                self._pending = None
        line.has_reached_cluster = True
        return self._pending

    async def _revoke_pending(self) -> None:
        if (permit := self._pending) is not None:
            self._pending = None
            await _clean_up(permit.release())


@contextmanager
def _release_on_close(kv: AsyncClient, place: AsyncPermit) -> Iterator[None]:
    """Leave the line if the client closes, instead of blocking it until the place expires."""

    async def release_when_cancelled() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await place.release()

    # A closing client lets its own tasks clean up, but rejects the later requests of others.
    task = lowlevel.create_task(kv, release_when_cancelled())
    try:
        yield
    finally:
        task.cancel()


async def _clean_up(revocation: Awaitable[None]) -> None:
    """Start a revocation, but do not let an outage delay the caller for long."""
    with suppress(TimeoutError):
        async with timers.timeout(_CLEANUP_TIMEOUT_S):
            await revocation
