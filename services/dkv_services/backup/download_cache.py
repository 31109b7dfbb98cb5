"""Keep downloaded objects in one temporary file, so that they can be read several times."""

import io
from collections.abc import Callable
from typing import IO, Any

from dkv._limits import MIB


class DownloadCache:
    """Stores the contents of objects one after another. Not thread-safe.

    Args:
        file: An empty file that is open for reading and writing.
        on_progress: Called during a download with the bytes copied and the bytes expected.
    """

    def __init__(
        self, file: IO[bytes], on_progress: Callable[[int, int], None] = lambda *_sizes: None
    ) -> None:
        self._file = file
        self._on_progress = on_progress
        self._offsets: dict[str, range] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._offsets

    def add(self, name: str, stream: IO[bytes], expected_bytes: int) -> None:
        """Copy an object's content into the cache."""
        start = self._file.seek(0, io.SEEK_END)
        while chunk := stream.read(MIB):
            self._file.write(chunk)
            if expected_bytes > MIB:
                self._on_progress(self._file.tell() - start, expected_bytes)
        self._offsets[name] = range(start, self._file.tell())

    def open(self, name: str) -> IO[bytes]:
        """Return a stream over the content of an object that has been added."""
        return io.BufferedReader(_FileSlice(self._file, self._offsets[name]))


class _FileSlice(io.RawIOBase):
    def __init__(self, file: IO[bytes], offsets: range) -> None:
        self._file = file
        self._unread = offsets

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._file.seek(self._unread.start)
        data = self._file.read(min(len(buffer), len(self._unread)))
        buffer[: len(data)] = data
        self._unread = self._unread[len(data) :]
        return len(data)
