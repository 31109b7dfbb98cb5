"""Makes large writes wait for memory before their requests are received."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from dkv.etcd.errors import request_too_slow
from dkv.etcd.proto.methods import Method
from dkv.etcd.transport.connection import Connection
from dkv.etcd.transport.http2 import INITIAL_WINDOW_BYTES
from dkv.limits import ETCD_MAX_REQUEST_S

_WRITE_METHODS = ("KV.Put", "KV.Txn")


def is_large_write(method: Method, size: int) -> bool:
    """Return whether a request of `size` bytes needs a `WriteAdmission`."""
    return size > INITIAL_WINDOW_BYTES and method.name in _WRITE_METHODS


class WriteAdmission:
    """One call's share of `MemoryPool.large_writes`. Close it when the call has ended."""

    _release: Callable[[], None] | None = None

    @asynccontextmanager
    async def receiving(self, connection: Connection, size: int) -> AsyncIterator[None]:
        """Wait for `size` bytes of memory. The `with` block must then receive the request.

        Raises:
            EtcdError: Waiting and receiving took too long.
        """
        try:
            # Includes the wait, so that the requests of an unreachable client expire together.
            async with asyncio.timeout(ETCD_MAX_REQUEST_S):
                self._release = await connection.account.budget.memory.large_writes.acquire(size)
                yield
        except TimeoutError:
            raise request_too_slow() from None

    def close(self) -> None:
        """Release the memory, if any was acquired."""
        if self._release is not None:
            self._release()
