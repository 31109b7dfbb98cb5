"""`Discovery`: a cache of the instances that `Registration` announces."""

from collections.abc import Callable

from dkv.client import AsyncClient, Client
from dkv.recipes._base import Key, logger, name_prefix, to_text
from dkv.recipes._cache import AsyncCache, Cache
from dkv.recipes._snapshot import CacheChange


class _InstanceFilter:
    """Accepts the direct children of a name. Deeper keys belong to other services, or to locks."""

    def __init__(self, name: Key) -> None:
        self._prefix = name_prefix(name)
        self._has_warned = False

    def __call__(self, key: bytes) -> bool:
        instance_id = key.removeprefix(self._prefix)
        is_deeper = b"/" in instance_id
        if is_deeper and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "discovery of %r ignores deeper keys, such as %.200r; only the direct children of "
                "its name are instances",
                to_text(self._prefix[:-1]),
                to_text(key),
            )
        return bool(instance_id) and not is_deeper


class AsyncDiscovery[T = str](AsyncCache[T]):
    """The asynchronous version of `Discovery`, which describes the arguments.

    For example::

        async with AsyncDiscovery(kv, "services/web") as web:
            address = random.choice(web.instances)
    """

    def __init__(
        self,
        kv: AsyncClient,
        name: Key,
        *,
        decode: Callable[[bytes], T] = bytes.decode,  # type: ignore[assignment]
        on_change: Callable[[CacheChange[T]], object] | None = None,
        on_error: Callable[[str, Exception], object] | None = None,
        on_stale: Callable[[bool], object] | None = None,
        stale_after: float = 10.0,
    ) -> None:
        super().__init__(
            kv,
            name_prefix(name),
            decode=decode,
            on_change=on_change,
            on_error=on_error,
            on_stale=on_stale,
            stale_after=stale_after,
            skip_invalid=True,
        )
        self._filter_keys(_InstanceFilter(name))

    @property
    def instances(self) -> list[T]:
        """The values of the registered instances, sorted by instance id. The list may be empty."""
        return list(self.values())


class Discovery[T = str](Cache[T]):
    """The registered instances of a service: a `Cache` that maps instance ids to their values.

    During an outage it keeps the last known instances, and `stale` becomes true::

        with Discovery(kv, "services/web") as web:
            address = random.choice(web.instances)

    Args:
        kv: The client, which needs read access to `name/`.
        name: The service's name. Each key `name/ID` is an instance, unless the ID has a slash.
        decode: Converts an instance's value. By default, it is decoded as UTF-8. An instance that
            has had no valid value is left out and listed in `errors`, also at the start.
        on_change: As for `Cache`.
        on_error: As for `Cache`.
        on_stale: As for `Cache`.
        stale_after: As for `Cache`.

    Raises:
        Invalid: `name` is empty, or `stale_after` is not positive.
    """

    def __init__(
        self,
        kv: Client,
        name: Key,
        *,
        decode: Callable[[bytes], T] = bytes.decode,  # type: ignore[assignment]
        on_change: Callable[[CacheChange[T]], object] | None = None,
        on_error: Callable[[str, Exception], object] | None = None,
        on_stale: Callable[[bool], object] | None = None,
        stale_after: float = 10.0,
    ) -> None:
        super().__init__(
            kv,
            name_prefix(name),
            decode=decode,
            on_change=on_change,
            on_error=on_error,
            on_stale=on_stale,
            stale_after=stale_after,
            skip_invalid=True,
        )
        self._inner._filter_keys(_InstanceFilter(name))

    @property
    def instances(self) -> list[T]:
        """The values of the registered instances, sorted by instance id. The list may be empty."""
        return list(self.values())
