"""The lease of one contender for a lock."""

from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, NamedTuple

from dkv._errors import Code, RequestError
from dkv.client._async_methods import AsyncMethods
from dkv.client._engine import calls
from dkv.client._lease import AsyncLease
from dkv.client._locks.contenders import contender_key
from dkv.client._loop_driver import LoopDriver
from dkv.client._results import Outcome
from dkv.client._txn import Do
from dkv.client._watch import SharedPolls


class LockSpec(NamedTuple):
    """What all acquisitions of one lock or election object have in common.

    Attributes:
        kv: The client.
        driver: Its driver.
        polls: The long polls that its watches share.
        name: The name of the lock or election.
        ttl: The time to live of each lease, in seconds.
        description: Names what a holder has in log and error messages, such as 'lock "job"'.
    """

    kv: AsyncMethods
    driver: LoopDriver
    polls: SharedPolls
    name: bytes
    ttl: float
    description: str


class ContenderLease(AsyncLease):
    """A lease that backs one key in a lock's queue.

    Revoking the lease normally deletes the key, but someone may have overwritten it with a `put`
    that has no lease. The lock would then never be released, so the key is also deleted explicitly.

    Args:
        spec: The lock.
        on_lost: Called once with the lease, if it is lost.
        timeout: Seconds allowed for the request that grants the lease.
    """

    def __init__(
        self, spec: LockSpec, on_lost: Callable[[AsyncLease], object], timeout: float
    ) -> None:
        super().__init__(spec.kv, spec.driver, spec.ttl, on_lost, timeout=timeout)
        self._key = contender_key(spec.name, self.id)
        self._lock_description = spec.description
        self._purpose = f"place in the queue for {spec.description}"

    async def grant(self, *then: Do) -> Outcome:
        """Grant the lease in one transaction with other operations, and begin to renew it."""
        return await self._grant(*then)

    def hold_lock(self, guard: Callable[[], Coroutine[Any, Any, None]], delay_s: float) -> None:
        """Note that the key is first, and start `guard` after a delay. Its end loses the lease."""
        self._purpose = self._lock_description
        self._run_later(delay_s, guard)

    def mark_lost(self, reason: str) -> None:
        """Stop renewing the lease, and report its loss."""
        self._mark_lost(reason)

    def start_revoke(self) -> None:
        """Stop renewing the lease, and start to revoke it."""
        self._start_revoke()

    async def wait_for_revoke(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for each request that `start_revoke` has caused."""
        await self._wait_for_revoke(timeout)

    def revoked_nothing(self) -> bool:
        """Return whether the revocation found the lease, or all its keys, already gone."""
        if not self._cleanups or not (revocation := self._cleanups[0]).done():
            return False
        if isinstance(error := revocation.exception(), RequestError):
            return error.code is Code.LEASE_NOT_FOUND
        deleted_keys: int = revocation.result().result
        return deleted_keys == 0

    def _send_revocation(self, was_held: bool) -> None:
        super()._send_revocation(was_held)
        if was_held:
            self._cleanups[0].add_done_callback(self._delete_detached_key)
        else:
            self._start_deleting_key()

    def _delete_detached_key(self, _revocation: object) -> None:
        # The revocation nearly always deletes the key, so a release is a single request.
        if self.revoked_nothing():
            with suppress(RequestError):
                self._start_deleting_key()

    def _start_deleting_key(self) -> None:
        self._cleanups.append(self._start_cleanup(calls.delete(self._key)))
