"""`Registration`: keeps a key in the store for as long as this process runs.

The key is attached to a lease, and is also watched. A live lease does not prove that the key
exists: an operator may have deleted it, or a restore may have brought back an older value.

The key ends in a random id, so no two registrations compete for it. The id outlives a lease, so an
instance that registers again is never listed twice.

After a crash, a process is listed twice until its old lease expires. With a key named after its
host, it would have to wait for that lease, or take the key from a process that may still run.
"""

from contextlib import suppress
from dataclasses import dataclass

from dkv import lowlevel
from dkv._compat import timers
from dkv.client import (
    AsyncClient,
    AsyncLease,
    Client,
    Code,
    Compacted,
    Invalid,
    LeaseLost,
    RequestError,
)
from dkv.recipes._base import (
    RETRY_DELAY_S,
    TRANSIENT_ERRORS,
    AsyncBackgroundRecipe,
    Key,
    RetryPause,
    logger,
    name_prefix,
    to_bytes,
    to_text,
)
from dkv.recipes._blocking import BackgroundRecipe, get_background


@dataclass(eq=False)
class _Update:
    """A value to publish, and the error if the cluster has rejected it."""

    value: bytes
    error: Invalid | None = None
    has_waiter: bool = True


class AsyncRegistration(AsyncBackgroundRecipe):
    """The asynchronous version of `Registration`, which describes the arguments.

    For example::

        async with AsyncRegistration(kv, "services/web", "10.0.0.5:80"):
            await serve()
    """

    def __init__(self, kv: AsyncClient, name: Key, value: Key, *, ttl: float = 10.0) -> None:
        self._prefix = name_prefix(name)
        super().__init__(kv, f"registration under {to_text(self._prefix)!r}")
        # Creating a lease validates the TTL, without contacting the cluster.
        self._lease = kv.lease(ttl)
        self._ttl = ttl
        self._pause = RetryPause(kv, f"maintain the {self._description}")
        self._key = b""
        self._has_key = False
        self._value = to_bytes(value)
        # The updates that have not been published yet, oldest first.
        self._updates: list[_Update] = []

    @property
    def key(self) -> str:
        """This instance's key, `name/ID`. It is chosen at the start, and is empty until then."""
        return to_text(self._key)

    @property
    def registered(self) -> bool:
        """Whether the lease is held, and the key is not known to be deleted or overwritten."""
        return self._has_key and self._lease.remaining > 0

    async def update(self, value: Key, timeout: float | None = None) -> bool:
        """Replace the published value.

        Args:
            value: The new value.
            timeout: Seconds to wait for the write. Default: the client's timeout.

        Returns:
            Whether this value, or that of a later call, was stored in time. If not, the
            registration keeps trying.

        Raises:
            Invalid: The value is too large. The previous value stays published.
            Rejected: The registration has stopped.
        """
        lowlevel.claim_loop(self._kv)
        self._check_running()
        update = _Update(to_bytes(value))
        self._updates.append(update)
        self._notify()
        timeout = self._kv.timeout if timeout is None else timeout
        try:
            is_done = await self._wait_until(lambda: update not in self._updates, timeout)
        finally:
            update.has_waiter = False
            # Keep only the newest update that nobody waits for, or they would pile up in an outage.
            self._discard([pending for pending in self._updates if not pending.has_waiter][:-1])
        if update.error is not None:
            raise update.error
        return is_done

    async def _run(self) -> None:
        # Choose the id only now, because forked workers may all start copies of one object.
        self._key = self._prefix + b"%016x" % self._kv.lease(self._ttl).id
        self._has_key = False
        while True:
            try:
                await self._hold_lease()
            except (LeaseLost, RequestError) as error:
                if not self._should_retry(error):
                    raise
                self._report_loss(str(error))
                await self._pause.after(error)

    def _should_retry(self, error: LeaseLost | RequestError) -> bool:
        # A pause of the process can outlast the lease even during the start.
        if isinstance(error, LeaseLost) or error.code is Code.LEASE_NOT_FOUND:
            return True
        return self._is_ready and not isinstance(error, Invalid)

    async def _hold_lease(self) -> None:
        """Grant a lease, and maintain the key until the lease is lost."""
        lease = await self._kv.lease(self._ttl, on_lost=lambda _lease: self._notify())
        self._lease = lease
        try:
            while True:
                lease.check()
                await self._maintain_key(lease)
        finally:
            await lease.revoke()

    async def _maintain_key(self, lease: AsyncLease) -> None:
        """Write the key, and return when it has to be written again."""
        try:
            revision = await self._publish(lease)
            async with self._child_task(self._watch_key(revision)) as watcher:
                await self._wait_until(
                    lambda: watcher.done() or self._updates or not lease.remaining
                )
        except TRANSIENT_ERRORS as error:
            if not self._is_ready:
                raise
            # Keep the lease, because revoking it would remove an instance that is still listed.
            await self._pause.after(error)

    async def _publish(self, lease: AsyncLease) -> int:
        """Write the newest value that the cluster accepts, and return the key's revision."""
        while pending := self._updates.copy():
            update = pending[-1]
            try:
                revision = await self._put(update.value, lease)
            except Invalid as error:
                update.error = error
                self._discard([update])
            else:
                self._discard(pending)
                return revision
        return await self._put(self._value, lease)

    def _discard(self, updates: list[_Update]) -> None:
        self._updates = [update for update in self._updates if update not in updates]
        self._notify()

    async def _put(self, value: bytes, lease: AsyncLease) -> int:
        written = await self._kv.put(self._key, value, lease=lease)
        if self._is_ready and not self._has_key:
            logger.info("%r is now registered", self.key)
        self._value = value
        self._has_key = True
        self._set_ready()
        return written.mod_revision

    async def _watch_key(self, revision: int) -> None:
        """Return when the key may have changed after this revision."""
        with suppress(Compacted):
            async with self._kv.watch(self._key, revision=revision + 1) as watch:
                self._pause.record_success()
                event = await anext(watch)
            action = "deleted" if event.kind == "delete" else "overwritten"
            self._report_loss(f"the key was {action}")
        # Limit the rate of writes, in case another program keeps deleting the key.
        await timers.sleep(RETRY_DELAY_S)

    def _report_loss(self, reason: str) -> None:
        if self._has_key:
            self._has_key = False
            logger.warning("%r is no longer registered: %s; registering again", self.key, reason)


class Registration(BackgroundRecipe[AsyncRegistration]):
    """Announces one instance of a service, for `Discovery` to find.

    Starting it stores the value under a new key, and closing it or its client deletes the key. In
    between, it registers again if its lease is lost or its key is deleted or overwritten::

        with Registration(kv, "services/web", "10.0.0.5:80"):
            serve()

    Args:
        kv: The client, which needs write access to `name/`.
        name: The service's name.
        value: The value to publish, such as an address or a JSON document.
        ttl: Seconds after which the key is deleted if this process dies or is cut off.

    Raises:
        Invalid: `name` is empty, or `ttl` is out of range.
    """

    def __init__(self, kv: Client, name: Key, value: Key, *, ttl: float = 10.0) -> None:
        background = get_background(kv, self)
        super().__init__(background, AsyncRegistration(background.kv, name, value, ttl=ttl))

    @property
    def key(self) -> str:
        """This instance's key, `name/ID`. It is chosen at the start, and is empty until then."""
        return self._inner.key

    @property
    def registered(self) -> bool:
        """Whether the lease is held, and the key is not known to be deleted or overwritten."""
        return self._inner.registered

    def update(self, value: Key, timeout: float | None = None) -> bool:
        """Replace the published value.

        Args:
            value: The new value.
            timeout: Seconds to wait for the write. Default: the client's timeout.

        Returns:
            Whether this value, or that of a later call, was stored in time. If not, the
            registration keeps trying.

        Raises:
            Invalid: The value is too large. The previous value stays published.
            Rejected: The registration has stopped.
        """
        return self._background.run(self._inner.update, value, timeout)
