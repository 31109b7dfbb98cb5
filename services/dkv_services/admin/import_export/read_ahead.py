"""Read from a blocking iterator, such as the lines of a pipe, without blocking the event loop."""

import asyncio
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Self

# Without this wait, a source that is slightly slower than the consumer yields an item or two at a
# time, and each list becomes a request of its own.
_FILL_TIMEOUT_S = 0.02


class ReadAhead[T]:
    """Reads items in a thread, and yields lists of those that have arrived.

    A list waits only a moment to fill, so a fast source gives long lists, and a slow one holds
    nothing back. An exception of the source is raised after the items before it. Use the object in
    a `with` block, in an event loop.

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
        self._has_changed = asyncio.Event()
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
        await self._wait_until(lambda: bool(self._buffer))
        with suppress(TimeoutError):
            async with asyncio.timeout(_FILL_TIMEOUT_S):
                await self._wait_until(self._is_full)
        with self._condition:
            if not self._buffer and self._end:
                raise self._end
            items = self._buffer
            self._buffer = []
            self._buffered_bytes = 0
            self._condition.notify()
            return items

    async def _wait_until(self, is_ready: Callable[[], bool]) -> None:
        """Wait for a state of the buffer, or for the end of the source."""
        while True:
            with self._condition:
                if self._end or is_ready():
                    return
                self._has_changed.clear()
            await self._has_changed.wait()

    def _is_full(self) -> bool:
        return self._buffered_bytes >= self._bytes_max

    def _read(self) -> None:
        end: Exception = StopAsyncIteration()
        try:
            for item in self._items:
                with self._condition:
                    self._buffer.append(item)
                    self._buffered_bytes += self._size_of(item)
                    if len(self._buffer) == 1 or self._is_full():
                        self._wake_consumer()
                        self._condition.wait_for(lambda: self._is_closed or not self._is_full())
                    if self._is_closed:
                        return
        except Exception as error:
            end = error
        with self._condition:
            self._end = end
            self._wake_consumer()

    def _wake_consumer(self) -> None:
        if not self._is_closed:  # After the consumer has left, its loop may be closed.
            self._loop.call_soon_threadsafe(self._has_changed.set)
