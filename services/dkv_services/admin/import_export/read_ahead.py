"""Read from a blocking iterator, such as the lines of a pipe, without blocking the event loop."""

import asyncio
import threading
from collections.abc import Callable, Iterable
from typing import Generic, Self, TypeVar

T = TypeVar("T")


class ReadAhead(Generic[T]):
    """Reads items in a thread, and yields lists of those that have arrived.

    A fast source thus fills long lists, and a slow one holds nothing back. An exception of the
    source is raised after the items before it. Use the object in a `with` block, in an event loop.

    Args:
        items: The source. It must open and close its own files, because closing a file from
            another thread would wait for a read that may never return.
        size_of: Returns the size of an item, in bytes.
        bytes_max: The thread pauses while the items that it has buffered have at least this size.
    """

    def __init__(self, items: Iterable[T], size_of: Callable[[T], int], bytes_max: int) -> None:
        self._items = items
        self._size_of = size_of
        self._bytes_max = bytes_max
        self._loop = asyncio.get_running_loop()
        self._is_readable = asyncio.Event()
        self._condition = threading.Condition()  # Guards the following attributes.
        self._buffer: list[T] = []
        self._buffered_bytes = 0
        self._end: Exception | None = None  # What to raise after the last item.
        self._is_closed = False

    def __enter__(self) -> Self:
        # A read cannot be interrupted. Unlike the threads of `asyncio.to_thread`, a daemon thread
        # lets the process exit while its pipe is stalled.
        threading.Thread(target=self._read, name="dkv-read-ahead", daemon=True).start()
        return self

    def __exit__(self, *_error: object) -> None:
        with self._condition:
            self._is_closed = True
            self._condition.notify()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[T]:
        while True:
            with self._condition:
                if items := self._buffer:
                    self._buffer = []
                    self._buffered_bytes = 0
                    self._condition.notify()
                    return items
                if self._end:
                    raise self._end
                self._is_readable.clear()
            await self._is_readable.wait()

    def _read(self) -> None:
        end: Exception = StopAsyncIteration()
        try:
            for item in self._items:
                with self._condition:
                    self._wake_consumer()
                    self._buffer.append(item)
                    self._buffered_bytes += self._size_of(item)
                    while self._buffered_bytes >= self._bytes_max and not self._is_closed:
                        self._condition.wait()
                    if self._is_closed:
                        return
        except Exception as error:
            end = error
        with self._condition:
            self._wake_consumer()
            self._end = end

    def _wake_consumer(self) -> None:
        # The consumer waits only for an empty buffer. After it has left, its loop may be closed.
        if not self._buffer and not self._is_closed:
            self._loop.call_soon_threadsafe(self._is_readable.set)
