"""Adapters between file objects, chunks of bytes, and functions that consume a whole stream."""

import io
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import IO, Any, NamedTuple, cast

CHUNK_BYTES = 256 * 1024


class _ChunkReader(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._unread = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._unread:
            self._unread = memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(self._unread))
        buffer[:size] = self._unread[:size]
        self._unread = self._unread[size:]
        return size


def reader_from(chunks: Iterator[bytes]) -> io.BufferedReader:
    """Return a stream that reads the concatenation of the chunks."""
    return io.BufferedReader(_ChunkReader(chunks))


class _ChunkWriter(io.RawIOBase):
    def __init__(self, send: Callable[[bytes, bool], object], chunk_bytes: int) -> None:
        self._send = send
        self._chunk_bytes = chunk_bytes
        self._unsent = bytearray()

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._unsent += data
        while len(self._unsent) > self._chunk_bytes:
            self._send(bytes(self._unsent[: self._chunk_bytes]), False)
            del self._unsent[: self._chunk_bytes]
        return len(data)

    def finish(self) -> None:
        self._send(bytes(self._unsent), True)


@contextmanager
def writer_to(
    send: Callable[[bytes, bool], object], chunk_bytes: int = CHUNK_BYTES
) -> Iterator[IO[bytes]]:
    """Open a stream that passes its data on in chunks.

    Args:
        send: Called with each chunk, and whether it is the last. The last chunk is sent only if
            the `with` block succeeds.
        chunk_bytes: The size of all chunks but the last.
    """
    with _ChunkWriter(send, chunk_bytes) as writer:
        yield cast(IO[bytes], writer)
        writer.finish()


class Rewindable:
    """Chunks that can be read a second time, unless the first reader has gone too far.

    Args:
        chunks: The source.
        max_bytes: How much to keep for the second reader.
    """

    def __init__(self, chunks: Iterator[bytes], max_bytes: int) -> None:
        self._chunks = chunks
        self._kept: deque[bytes] = deque()
        self._room_bytes = max_bytes

    @property
    def can_rewind(self) -> bool:
        """Whether `read_again` may be called."""
        return self._room_bytes >= 0

    def read(self) -> Iterator[bytes]:
        """Yield the chunks for the first reader."""
        for chunk in self._chunks:
            self._room_bytes -= len(chunk)
            if self.can_rewind:
                self._kept.append(chunk)
            else:
                self._kept.clear()
            yield chunk

    def read_again(self) -> Iterator[bytes]:
        """Yield all chunks, including those that `read` has yielded."""
        assert self.can_rewind
        while self._kept:
            yield self._kept.popleft()
        yield from self._chunks


class _Chunk(NamedTuple):
    data: bytes
    is_last: bool


class Feeder:
    """Pushes chunks to a function that wants to pull them, as those of pyrage and obstore do.

    The function runs in a thread that takes turns with the caller, so only one chunk is in memory,
    and the two can share data without locks. Input of a single chunk needs no thread.

    Args:
        consume: The function. Its iterator raises if the feeder is closed before the last chunk,
            so it cannot mistake a part of the input for the whole.
    """

    def __init__(self, consume: Callable[[Iterator[bytes]], object]) -> None:
        self._consume = consume
        self._thread: threading.Thread | None = None
        self._chunks: SimpleQueue[_Chunk | None] = SimpleQueue()
        self._callers_turn = threading.Semaphore(0)
        self._has_ended = False
        self._error: BaseException | None = None

    def feed(self, data: bytes, is_last: bool) -> None:
        """Wait until the function needs more than `data`, or has ended. Raises its exception."""
        if self._thread is None:
            if is_last:
                self._consume(iter([data]))
                return
            self._thread = threading.Thread(target=self._run, name="dkv-feeder", daemon=True)
            self._thread.start()
        if not self._has_ended:
            self._chunks.put(_Chunk(data, is_last))
            self._callers_turn.acquire()
        if self._error:
            raise self._error

    def close(self) -> None:
        """Abort the function if it is still running, and give it a moment to clean up."""
        if self._thread:
            self._chunks.put(None)
            self._thread.join(timeout=5)

    def _run(self) -> None:
        try:
            self._consume(self._receive())
        except BaseException as error:
            self._error = error
        self._has_ended = True
        self._callers_turn.release()

    def _receive(self) -> Iterator[bytes]:
        while chunk := self._chunks.get():
            yield chunk.data
            if chunk.is_last:
                return
            self._callers_turn.release()
        raise EOFError("the input was abandoned")
