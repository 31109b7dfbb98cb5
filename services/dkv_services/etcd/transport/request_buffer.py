"""The buffer in which a request's body arrives.

Bodies are always accepted. Leaving one with its client would fill the buffers of a proxy, which
then could not deliver the other requests of that connection either.
"""

import asyncio
from collections.abc import Awaitable

from dkv._limits import KIB
from dkv_actors.core.limits import MAX_REQUEST_BYTES
from dkv_services.etcd.errors import too_many_requests
from dkv_services.etcd.limits import ETCD_SMALL_MESSAGE_BYTES
from dkv_services.etcd.logging_config import throttled_logger
from dkv_services.etcd.memory import MemoryAccount
from dkv_services.etcd.proto.methods import Method
from dkv_services.etcd.transport.connection import CallMemory

_WRITE_METHODS = ("KV.Put", "KV.Txn")
_BLOCK_BYTES = 32 * KIB
_MAX_UNREAD_BYTES = 2 * MAX_REQUEST_BYTES  # A stream's handler may fall behind its client.


class RequestBuffer:
    """The part of a body that has arrived and has not been decoded. Call `close` when done.

    A small body is charged with its call. A large one gets an account of its own, so evicting
    it refuses this request and leaves the connection open.

    Attributes:
        size: The number of bytes.
    """

    __slots__ = ("_blocks", "_is_closed", "_memory", "_wait", "size")

    def __init__(self, memory: CallMemory) -> None:
        self.size = 0
        # Hundreds of large buffers that grow side by side would fragment the heap.
        self._blocks = [bytearray()]
        self._memory = memory
        self._is_closed = False
        self._wait: asyncio.Timeout | None = None  # Expires if the request is refused.

    def append(self, data: bytes) -> None:
        """Buffer the next bytes, or discard them if the request has been refused."""
        if self.size + len(data) > ETCD_SMALL_MESSAGE_BYTES and not self._is_closed:
            self._prepare_large(len(data))
        if not self._is_closed:
            self._blocks[-1] += data
            self.size += len(data)
            self._charge(len(data))
            if backlog := self._memory.watch_backlog:
                backlog.record_arrival()

    def _charge(self, size: int) -> None:
        (self._memory.body or self._memory).charge(size)

    def _prepare_large(self, added_bytes: int) -> None:
        memory = self._memory
        if memory.body is None:
            memory.charge(-self.size)
            memory.body = MemoryAccount(memory.pool, self._refuse, memory.connection.account)
            memory.body.is_request = True
            memory.body.charge(self.size)
        memory.body.record_transfer(added_bytes)
        if self.size > _MAX_UNREAD_BYTES:
            memory.body.evict("its stream has too many unread requests")
        elif len(self._blocks[-1]) >= _BLOCK_BYTES:
            self._blocks.append(bytearray())

    def peek(self, size: int) -> bytearray:
        """Return the first few bytes. A block is only followed by another when it is full."""
        return self._blocks[0][:size]

    def check(self) -> None:
        """Raise `EtcdError` if the request has been refused."""
        if self._is_closed:
            raise too_many_requests()

    async def wait_for_client[T](self, arrival: Awaitable[T]) -> T:
        """Await the arrival of more bytes. Raises `EtcdError` if the request is refused."""
        if backlog := self._memory.watch_backlog:
            backlog.record_idle()
        account = self._memory.body
        if account is None or self.size <= ETCD_SMALL_MESSAGE_BYTES:
            return await arrival  # Nobody needs this memory, so there is no hurry.
        account.begin_client_wait()
        try:
            return await self._unless_refused(arrival)
        finally:
            account.end_client_wait()

    async def take(self, start: int, end: int, method: Method, account: MemoryAccount) -> bytes:
        """Return a message, and discard all bytes before its end. A large write waits for its turn.

        Args:
            start: The offset of the message in the buffer.
            end: The offset after the message.
            method: The method that is called.
            account: The call's account, to which the caller must charge the decoded message.

        Raises:
            EtcdError: The request has been refused.
        """
        if end > ETCD_SMALL_MESSAGE_BYTES and method.name in _WRITE_METHODS:
            await self._unless_refused(account.pool.start_write(account, end))
        self.check()
        if backlog := self._memory.watch_backlog:
            backlog.record_take(end, self.size)
        if len(self._blocks) > 1:
            self._blocks = [bytearray().join(self._blocks)]
        [data] = self._blocks
        message = bytes(memoryview(data)[start:end])
        del data[:end]
        self.size -= end
        self._charge(-end)
        return message

    def close(self) -> None:
        """Free the buffer, and discard whatever arrives later."""
        if not self._is_closed:
            self._is_closed = True
            if self._memory.body is not None:
                self._memory.body.close()
            elif self.size:
                self._memory.charge(-self.size)
            self._blocks = [bytearray()]
            self.size = 0

    async def _unless_refused[T](self, work: Awaitable[T]) -> T:
        try:
            async with asyncio.timeout(None) as self._wait:
                return await work
        except TimeoutError:
            raise too_many_requests() from None
        finally:
            self._wait = None

    def _refuse(self, reason: str) -> None:
        host = self._memory.connection.host or "a client"
        throttled_logger.warning("refused a request from %s: %s", host, reason)
        self.close()
        if self._wait is not None:
            self._wait.reschedule(0)
