"""Decides which pool pays for what the transport holds for a call.

A connection's user says nothing about its next call: a proxy sends the calls of many clients on one
connection, and a credential can be revoked. So only a call that has proved a user is charged to the
users' pool. Any other call has its own account in the unauthenticated pool, whose eviction does
not harm the other calls of an authenticated connection.
"""

import asyncio
from collections.abc import Callable

from dkv_services.etcd.auth.caller import EtcdCaller
from dkv_services.etcd.budgets import Budget
from dkv_services.etcd.logging_config import throttled_logger
from dkv_services.etcd.memory import MemoryAccount, MemoryPool
from dkv_services.etcd.transport.connection import CALL_BYTES, EtcdConnection


class CallMemory:
    """The memory of one call's task, headers and request. Call `start`, and finally `close`.

    Until its task has run for the first time, a call is charged to its connection. Most calls prove
    their user in that step, so a flood of the unauthenticated pool cannot evict them.

    Args:
        connection: The call's connection.
        cancel: Ends the call, if it is evicted from the unauthenticated pool.

    Attributes:
        caller: Who the call has proved to be, or None.
        body: The account of a large request, which is kept in the same pool.
    """

    __slots__ = ("_account", "_cancel", "_size", "body", "caller", "connection")

    def __init__(self, connection: EtcdConnection, cancel: Callable[[], None]) -> None:
        self.connection = connection
        self.caller: EtcdCaller | None = None
        self.body: MemoryAccount | None = None
        self._cancel: Callable[[], None] | None = cancel  # None once the call has ended.
        self._account: MemoryAccount = connection.account
        self._size = 0
        connection.call_memories.add(self)
        self.charge(CALL_BYTES)

    @property
    def pool(self) -> MemoryPool:
        """The pool that pays for the call."""
        return self._account.pool

    def charge(self, size: int) -> None:
        """Add `size` bytes, which may be negative. May evict the call or its connection."""
        self._size += size
        self._account.charge(size)

    def start(self) -> None:
        """Call this in the first step of the call's task. It runs `settle` after that step."""
        asyncio.get_running_loop().call_soon(self.settle)

    def settle(self) -> None:
        """Move the call to the unauthenticated pool, unless it has proved a user."""
        if self.caller is None and self._cancel and self._account is self.connection.account:
            pool = self.connection.unauthenticated_pool
            self._move_to(MemoryAccount(pool, self._evict, self.connection.account))

    def assign(self, caller: EtcdCaller, budget: Budget) -> None:
        """Charge the call and its connection to the user that the call has proved.

        Raises:
            EtcdError: The user has too many connections.
            ConnectionResetError: The connection is closed.
        """
        self.connection.assign(budget)
        self.caller = caller
        if self._account is not self.connection.account:
            self._move_to(self.connection.account)
        elif self.body is not None:
            self.body.move_to_pool(self.pool)

    def unassign(self) -> None:
        """Undo `assign` for the call, because its credential is no longer valid."""
        self.caller = None
        self.settle()

    def close(self) -> None:
        """Release all charges."""
        self._release()
        self._size = 0
        self._cancel = None
        self.connection.call_memories.remove(self)

    def _move_to(self, account: MemoryAccount) -> None:
        self._release()
        self._account = account
        account.charge(self._size)
        if self.body is not None:
            self.body.move_to_pool(account.pool)

    def _release(self) -> None:
        if self._account is self.connection.account:
            self._account.charge(-self._size)
        else:
            self._account.close()

    def _evict(self, reason: str) -> None:
        host = self.connection.host or "a client"
        throttled_logger.warning("aborted a request from %s: %s", host, reason)
        assert self._cancel is not None
        self._cancel()
