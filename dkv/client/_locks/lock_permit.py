"""One contender for a lock or election, from joining the queue until its release.

Each contender puts a key with its own lease under the lock's prefix (`contenders.py`). The
oldest key holds the lock, and its creation revision is the fencing token. Each waiter watches only
its predecessor's key, so a release wakes a single client (Hunt et al., "ZooKeeper", §2.4).

A key leaves this queue when it is deleted, or overwritten without its lease. A later put could
attach the lease again, but another client may have acquired the lock in between. Each contender
therefore keeps a `QueuePosition`, which records up to which version its key is confirmed to have
stayed in the queue. The position also serves as a transaction condition that the key has never
left.
"""

import asyncio
import math
from collections.abc import Awaitable
from contextlib import suppress

from dkv._compat import timers
from dkv._errors import Code, Compacted, LeaseLost, RequestError, Unavailable
from dkv._protocol import ops
from dkv._protocol.results import WatchResult
from dkv._retry_log import RetryLog
from dkv.client._concurrency.tasks import start_task
from dkv.client._engine.calls import Key, as_bytes
from dkv.client._lease import AsyncLease
from dkv.client._locks.contenders import QueuePosition
from dkv.client._locks.lease import ContenderLease, LockSpec
from dkv.client._locks.permit import AsyncPermit
from dkv.client._locks.queue import LockQueue
from dkv.client._results import Outcome
from dkv.client._txn import Compare, Do
from dkv.client._watch import RETRY_DELAY_S, AsyncWatch

# How long a failed attempt waits for its lease to be revoked.
_REVOKE_TIMEOUT_S = 1.0
# A waiter reads the queue again at least this often.
_QUEUE_REFRESH_S = 600.0
# How long a waiter's first poll lasts. After a longer wait, saving one read no longer matters.
_HANDOVER_WAIT_S = 1.0
# A poll's response grants the lock only if the state that it describes is at most this old.
_MAX_HANDOVER_DELAY_S = 0.025
# The round trip that joined the queue is added, up to this limit. On a busy or distant cluster, the
# response to a read would be that old too.
_MAX_ROUND_TRIP_S = 0.075
# A holder starts to watch its own key after this delay, so briefly held locks need no watch.
_OWN_KEY_WATCH_DELAY_S = 0.25
_OUT_OF_QUEUE = "the lock's key was deleted or detached from the lease"
_NOT_FIRST = (
    "an earlier holder or waiter has regained the lock, probably because the cluster was restored "
    "from a backup or rolled back"
)


class LockPermit(AsyncPermit):
    """A key and lease in a lock's queue. The application gets it only once the key is first.

    Args:
        spec: The lock.
        request_deadline: When to stop waiting for responses, on the client's clock.
        retry_log: Reports what keeps the lock from being acquired, other than its holder.
    """

    def __init__(self, spec: LockSpec, request_deadline: float, retry_log: RetryLog) -> None:
        super().__init__(spec.description)
        self._kv = spec.kv
        self._driver = spec.driver
        self._name = spec.name
        self._polls = spec.polls
        self._queue = LockQueue(spec.kv, spec.name)
        self._request_deadline = request_deadline
        self._retry_log = retry_log
        self._created_at = spec.driver.clock()
        self._was_acquired = False
        grant_timeout = min(spec.kv.timeout, self._request_timeout() or math.inf)
        self._lease = ContenderLease(spec, self._on_lease_lost, grant_timeout)
        self._position = QueuePosition(spec.name, self._lease.id, token=0, revision=0)
        # Serializes `proclaim` and reads of this contender's key. Two puts are enough to leave the
        # queue and return, so the `QueuePosition` condition allows only one put after the confirmed
        # version. Concurrent `proclaim` calls could exceed that, and make a held lock look lost.
        self._version_lock = asyncio.Lock()

    @property
    def remaining(self) -> float:
        """Seconds for which the permit is guaranteed not to expire, or 0 if it is not held."""
        return self._lease.remaining

    def _fence(self) -> Compare:
        return self._position

    def check(self) -> None:
        """Check that the permit is held, without contacting the cluster.

        Raises:
            LeaseLost: It was lost or released, or belongs to the parent process.
        """
        self._lease.check()

    async def _find_predecessor(self, outcome: Outcome | None = None) -> QueuePosition | None:
        """Return the contender just ahead of this one, or None if this one is first.

        Args:
            outcome: The transaction that has just joined the queue, or None to read the queue now.

        Raises:
            LeaseLost: This contender is no longer in the queue.
        """
        if outcome is None:
            outcome = await self._confirm()
        queue = outcome.results[-1]
        self._position.revision = outcome.store_revision
        if not queue.predecessor:
            return None
        return QueuePosition(
            self._name, queue.predecessor, token=0, revision=outcome.store_revision
        )

    async def _confirm(self) -> Outcome:
        """Read the queue, and raise `LeaseLost` unless this contender has never left it."""
        position = self._position
        outcome = await self._queue.read([position], [Do.get(position.key)], position.token)
        if not outcome:
            raise LeaseLost(_OUT_OF_QUEUE)
        own_item, _queue = outcome.results
        # Assign the version directly: `QueuePosition.confirm` never decreases it, but the key's
        # version may have gone back if the cluster was restored from a backup.
        position.version = own_item.version
        return outcome

    async def _wait_until_dequeued(self, position: QueuePosition) -> None:
        """Return when a contender has left the queue."""
        events = AsyncWatch(self._kv, self._polls, position.key, revision=position.revision + 1)
        async with events:
            self._retry_log.record_success()
            async for event in events:
                if not position.survives(event):
                    return
                position.confirm(event.version, event.mod_revision)

    # -- acquiring -------------------------------------------------------------------------------
    async def _acquire(self, value: bytes, deadline: float) -> bool:
        """Join the queue, and return whether this contender became first before the deadline.

        On any failure the lease is revoked or left to expire, so that no key stays in the queue.
        """
        lease = self._lease
        try:
            put = Do.put(self._position.key, value, lease=lease)
            # Grant the lease, put the key and read the queue in one transaction.
            joined = await lease.grant(put, self._queue.summary())
            self.token = self._position.token = joined.store_revision
            with suppress(TimeoutError):
                async with timers.timeout(self._request_timeout()):
                    self._was_acquired = await self._wait_for_turn(joined, deadline)
        finally:
            if not self._was_acquired:
                lease.start_revoke()
                await lease.wait_for_revoke(_REVOKE_TIMEOUT_S)
        if self._was_acquired:
            self._retry_log.record_success()
            lease.hold_lock(self._watch_own_key, _OWN_KEY_WATCH_DELAY_S)
        return self._was_acquired

    def _request_timeout(self) -> float | None:
        """Convert the requests' deadline to a positive timeout, or to None if it is infinite."""
        seconds = self._request_deadline - self._driver.clock()
        return None if seconds == math.inf else max(seconds, RETRY_DELAY_S)

    async def _wait_for_turn(self, joined: Outcome, deadline: float) -> bool:
        """Return whether this contender reaches the head of the queue before the deadline.

        Raises:
            LeaseLost: The lease or the position was lost while waiting.
        """
        clock = self._driver.clock
        predecessor = await self._find_predecessor(joined)
        is_first = predecessor is None or await self._poll_for_handover(predecessor, deadline)
        while True:
            self._lease.check()
            if is_first or clock() >= deadline:
                return is_first
            try:
                is_first = await _completes_while_held(
                    self._wait_until_first(), self._lease, deadline - clock()
                )
            except (Unavailable, Compacted) as error:
                self._retry_log.record_failure(error)
                await timers.sleep(RETRY_DELAY_S)

    async def _poll_for_handover(self, predecessor: QueuePosition, deadline: float) -> bool:
        """Poll the predecessor's key once, and return whether the response grants the lock."""
        clock = self._driver.clock
        max_delay = _MAX_HANDOVER_DELAY_S + min(clock() - self._created_at, _MAX_ROUND_TRIP_S)
        poll = ops.Watch(
            start=predecessor.key,
            end=predecessor.key + b"\0",
            revision=predecessor.revision + 1,
            wait_ms=math.ceil(1_000 * min(deadline - clock(), _HANDOVER_WAIT_S)),
            lock=self._name,
        )
        if poll.wait_ms <= 0:
            return False
        try:
            response = await self._kv.execute(poll)
        except Unavailable, Compacted:
            return False
        holder = WatchResult.from_wire(response.result).lock_holder
        # A key that was written since its creation may have left the queue and returned.
        if holder.lease != self._lease.id or holder.mod_revision != self.token:
            return False
        # The holder's watch starts here, so that it fails if a restore undoes the handover.
        self._position.revision = response.store_revision
        # If this process was paused or the node lags, the lease may have been revoked since. The
        # key was put after `_created_at`, so this is an upper bound for both delays together.
        delay = clock() - self._created_at - holder.age_ms / 1_000
        return delay <= max_delay

    async def _wait_until_first(self) -> None:
        # The queue must be read after each event. The predecessor may have been a waiter that gave
        # up, and this contender may have lost its own key or lease in the meantime.
        while (predecessor := await self._find_predecessor()) is not None:
            await self._wait_until_dequeued(predecessor)

    # -- holding ---------------------------------------------------------------------------------
    async def _watch_own_key(self) -> None:
        """Watch the holder's key, and mark the lock as lost if the key leaves the queue.

        An operator may delete or overwrite the key, for example. The lock is also lost if the
        client may no longer read the key, because it could not detect such a change.
        """
        reason = _OUT_OF_QUEUE
        self._retry_log = self._driver.create_retry_log(f"watch the key of {self._description}")
        must_verify = False
        with suppress(LeaseLost):
            while True:
                try:
                    if must_verify:
                        async with self._version_lock:
                            predecessor = await self._find_predecessor()
                        if predecessor is not None:
                            reason = _NOT_FIRST
                            break
                    # If the watch fails, events may have been compacted, or the cluster may have
                    # been rolled back below the position's revision. Only a read can tell.
                    must_verify = True
                    with suppress(Compacted):
                        await self._wait_until_dequeued(self._position)
                        break
                except RequestError as error:
                    if error.code is Code.DENIED:
                        reason = str(error)
                        break
                    self._retry_log.record_failure(error)
                    await timers.sleep(_OWN_KEY_WATCH_DELAY_S)
        self._lease.mark_lost(reason)
        # Without the lease, no later put can bring the key back into the queue.
        self._lease.start_revoke()

    def _on_lease_lost(self, _lease: AsyncLease) -> None:
        if self._was_acquired:
            self._report_loss()
        else:
            # Revoke it right away, so that the key leaves the queue even if the client is closing.
            self._lease.start_revoke()

    async def _revoke(self) -> None:
        await self._lease.revoke()

    async def _release_and_verify(self) -> bool:
        safe_until = self._driver.clock() + self.remaining
        await self.release()
        # If an outage has delayed the release, the lease may have expired after the block had
        # finished, which is harmless.
        return self._driver.clock() >= safe_until or not self._lease.revoked_nothing()


class AsyncLeaderPermit(LockPermit):
    """The asynchronous version of `LeaderPermit`."""

    async def proclaim(self, value: Key, *, timeout: float | None = None) -> None:
        """Publish a new value without giving up the leadership.

        Args:
            value: The new value.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Raises:
            LeaseLost: The leadership is over.
        """
        lease = self._lease
        position = self._position
        put = Do.put(position.key, as_bytes(value), lease=lease)
        # Check before locking, because a forked child may have inherited a locked `_version_lock`.
        lease.check()
        self._driver.claim_loop()
        while True:
            async with self._version_lock:
                lease.check()
                version = position.version
                if await self._kv.txn([position], [put], timeout=timeout):
                    position.confirm(version + 1)
                    return
            # Someone else has changed the key. Wait until `_watch_own_key` either confirms the new
            # version or marks the lease as lost.
            while lease.remaining and position.version == version:
                await timers.sleep(RETRY_DELAY_S)


async def _completes_while_held(work: Awaitable[None], lease: AsyncLease, seconds: float) -> bool:
    """Return whether `work` ends before a timeout or the loss of the lease. If not, cancel it."""
    work_task = start_task(work)
    loss_task = start_task(lease.lost.wait())
    try:
        await timers.wait(
            (work_task, loss_task),
            timeout=min(seconds, _QUEUE_REFRESH_S),
            return_when=asyncio.FIRST_COMPLETED,
        )
        is_done = work_task.done()
    finally:
        work_task.cancel()
        loss_task.cancel()
    if not is_done:
        return False
    work_task.result()  # Raises if the work has failed.
    return True
