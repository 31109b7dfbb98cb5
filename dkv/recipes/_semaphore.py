"""A fair semaphore, which lets a limited number of holders work at once.

    with Semaphore(kv, "exports", limit=3):
        export()

`_waiting_line.py` has the algorithm.
"""

from collections.abc import Callable

from dkv.client import (
    AsyncClient,
    AsyncPermit,
    BaseLock,
    Client,
    Code,
    Invalid,
    Permit,
)
from dkv.recipes._base import Key, name_prefix, require_async_client, to_text
from dkv.recipes._blocking import get_background
from dkv.recipes._waiting_line import AdmissionRule, SharedLock

# `If.count` counts at most this many keys.
_MAX_LIMIT = 4_096


def _build_rule(name: Key, limit: int) -> AdmissionRule:
    if type(limit) is not int or not 1 <= limit <= _MAX_LIMIT:
        raise Invalid(
            Code.BAD_REQUEST, f"`limit` is {limit!r}; pass an integer from 1 to {_MAX_LIMIT}"
        )
    prefix = name_prefix(name)
    return AdmissionRule(
        description=f"semaphore {to_text(prefix[:-1])!r}",
        prefix=prefix + b".semaphore/",
        mode=b"limit%d" % limit,
        limit=limit,
        expects_same_mode=True,
    )


class AsyncSemaphore(SharedLock):
    """The asynchronous version of `Semaphore`.

    Args:
        kv: The client.
        name: The semaphore's name. Its keys are stored under `name/.semaphore/`.
        limit: The maximum number of holders, from 1 to 4,096.
        ttl: Seconds after which a holder or waiter that has died is removed.
        timeout: Seconds to wait for a permit. None waits forever, and 0 tries once.
        on_lost: Called with the permit, in the event loop, if it is lost.

    Raises:
        Invalid: `name` is empty, or `limit`, `ttl` or `timeout` is out of range.
    """

    def __init__(
        self,
        kv: AsyncClient,
        name: Key,
        limit: int,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        on_lost: Callable[[AsyncPermit], object] | None = None,
    ) -> None:
        require_async_client(kv, self)
        super().__init__(kv, _build_rule(name, limit), ttl, timeout, on_lost)


class Semaphore(BaseLock):
    """Admits up to `limit` holders, in order of arrival. It has the methods of `BaseLock`.

    If contenders disagree on the limit, each waits until there are fewer holders than its own
    limit, and logs a warning. So during a rolling deployment, the larger limit holds.

    A holder has the key `name/.semaphore/holders/limit3-LEASE`, if its limit is 3, and any write to
    that key takes its permit away. The waiters are under `name/.semaphore/waiters/`, which the
    dashboard shows as a lock.

    Args:
        kv: The client.
        name: The semaphore's name. Its keys are stored under `name/.semaphore/`.
        limit: The maximum number of holders, from 1 to 4,096.
        ttl: Seconds after which a holder or waiter that has died is removed.
        timeout: Seconds to wait for a permit. None waits forever, and 0 tries once.
        on_lost: Called with the permit, on a new thread, if it is lost.

    Raises:
        Invalid: `name` is empty, or `limit`, `ttl` or `timeout` is out of range.
    """

    def __init__(
        self,
        kv: Client,
        name: Key,
        limit: int,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        on_lost: Callable[[Permit], object] | None = None,
    ) -> None:
        background = get_background(kv, self)
        inner = AsyncSemaphore(background.kv, name, limit, ttl=ttl, timeout=timeout)
        super().__init__(background, inner, on_lost)
