"""What the workloads need from a system. Reads are linearizable, and every failure raises."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager
from typing import NamedTuple, Protocol

from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.history import History

_KEY_BYTES = 16
PAGE_KEYS = 1_000


class KeyRange(NamedTuple):
    """Numbered keys with a common prefix, whose values have the same size."""

    prefix: bytes
    key_count: int
    value_bytes: int

    @property
    def total_bytes(self) -> int:
        return self.key_count * (_KEY_BYTES + self.value_bytes)

    def key(self, number: int) -> bytes:
        return self.prefix + b"%0*d" % (_KEY_BYTES - len(self.prefix), number)

    def random_key(self) -> bytes:
        return self.key(random.randrange(self.key_count))

    def all_keys(self) -> list[bytes]:
        return [self.key(number) for number in range(self.key_count)]


class StoreClient(Protocol):
    """A blocking client that threads can share."""

    def put(self, key: bytes, value: bytes) -> None:
        """Write a key."""

    def put_with_failover(self, key: bytes, value: bytes) -> None:
        """Write a key, trying other nodes until one succeeds."""

    def put_all(self, items: dict[bytes, bytes]) -> None:
        """Write keys in one transaction."""

    def get(self, key: bytes) -> bytes:
        """Return the value of an existing key."""

    def compare_and_swap(self, key: bytes, revision: int, value: bytes) -> int:
        """Write a key in a transaction that checks its revision. Return the new revision."""

    def read_range(self, keys: KeyRange) -> int:
        """List keys in pages of `PAGE_KEYS`. Return the bytes of keys and values received."""

    def lock(self, name: bytes) -> AbstractContextManager[object]:
        """Hold a lock for the duration of a `with` block."""


class AsyncStoreClient(Protocol):
    """An asyncio client that tasks can share. See `StoreClient` for the common methods."""

    async def put(self, key: bytes, value: bytes) -> None: ...

    async def get(self, key: bytes) -> bytes: ...

    def lock(self, name: bytes) -> AbstractAsyncContextManager[object]: ...

    def watch(
        self, keys: list[bytes], on_event: Callable[[bytes], None]
    ) -> AbstractAsyncContextManager[None]:
        """Hold one watch per element of `keys`, and call `on_event` with the key of each event."""


class Store(Protocol):
    """A cluster that encrypts and authenticates all traffic.

    It is created from a directory and the optional keywords `size`, `history_versions` and
    `wrapper`, which is a prefix for each node's command.
    """

    history: History

    @staticmethod
    def missing_packages() -> list[str]:
        """Return the Debian packages that still need to be installed."""

    @staticmethod
    def version() -> str:
        """Return the system's version or commit."""

    @property
    def pids(self) -> dict[str, int]:
        """The process of each node, by its name."""

    def start(self, *nodes: str) -> None:
        """Start these nodes (default: all), and wait until every node serves reads."""

    def kill(self, node: str) -> None:
        """Kill a node."""

    def close(self) -> None:
        """Kill all nodes."""

    def leader(self) -> str:
        """Return the name of the leader."""

    def internal_ports(self) -> list[int]:
        """Return the TCP ports that only connect the processes of one member with each other."""

    def connect(self) -> AbstractContextManager[StoreClient]:
        """Open a blocking client."""

    def connect_async(
        self, node: str | None = None
    ) -> AbstractAsyncContextManager[AsyncStoreClient]:
        """Open an asyncio client. If `node` is given, the client never uses another node."""

    def watcher_nodes(self) -> list[str | None]:
        """Return the values of `node` that ordinary watching clients get in turn."""


def require(condition: object, problem: str) -> None:
    """Raise RunFailedError unless `condition` is true, so that a wrong result is never timed."""
    if not condition:
        raise RunFailedError(problem)


@asynccontextmanager
async def in_background(coroutines: Iterable[Coroutine]) -> AsyncIterator[None]:
    """Run tasks for the duration of a `with` block, which fails if one of them does."""
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(coroutine) for coroutine in coroutines]
        yield
        for task in tasks:
            task.cancel()
