"""An `ObjectStore` in memory, with fault injection."""

import io
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import IO

from dkv_services.backup.object_store import (
    ObjectNotFoundError,
    StorageDeniedError,
    StorageFullError,
    StorageUnreachableError,
    StoredObject,
)
from dkv_services.backup.streams import reader_from


class MemoryStore:
    """A store whose contents and failures a test controls.

    Attributes:
        objects: The contents by name.
        written: The names of all stored objects, in order, including deleted ones.
        is_down: Whether all operations fail.
        is_read_only: Whether writes and deletions are denied.
        capacity: The total bytes beyond which writes fail, or None.
        on_operation: Called with "list", "read", "write" or "delete" and the name before each
            operation, and with "written" after a write. It may raise, or change the store.
    """

    def __init__(self, url: str = "s3://memory") -> None:
        self.url = url
        self.objects: dict[str, bytes] = {}
        self.written: list[str] = []
        self.is_down = False
        self.is_read_only = False
        self.capacity: int | None = None
        self.on_operation: Callable[[str, str], object] = lambda _operation, _name: None
        self._lock = threading.Lock()

    def list(self, prefix: str = "") -> Iterator[StoredObject]:
        """Yield the matching objects in reverse, to expose callers that rely on an order."""
        self._begin("list", prefix)
        for name, data in sorted(self.objects.copy().items(), reverse=True):
            if name.startswith(prefix):
                yield StoredObject(name, len(data))

    @contextmanager
    def open_read(self, name: str) -> Iterator[IO[bytes]]:
        """Open an object. As with the real stores, the stream cannot seek."""
        self._begin("read", name)
        data = self.objects.get(name)
        if data is None:
            raise ObjectNotFoundError(f"{self.url}/{name} does not exist")
        yield reader_from(iter([data]))

    @contextmanager
    def open_write(self, name: str) -> Iterator[IO[bytes]]:
        """Open a buffer that is stored when the `with` block succeeds."""
        buffer = io.BytesIO()
        yield buffer
        self._put(name, buffer.getvalue())

    def delete(self, names: Iterable[str]) -> None:
        """Delete objects one by one."""
        for name in names:
            self._begin("delete", name)
            self.objects.pop(name, None)

    def _put(self, name: str, data: bytes) -> None:
        self._begin("write", name)
        with self._lock:
            if self.capacity is not None:
                needed = sum(map(len, self.objects.values())) + len(data)
                if needed > self.capacity:
                    raise StorageFullError(f"cannot write {self.url}/{name}: the store is full")
            self.objects[name] = data
            self.written.append(name)
        self.on_operation("written", name)

    def _begin(self, operation: str, name: str) -> None:
        self.on_operation(operation, name)
        if self.is_down:
            raise StorageUnreachableError(f"cannot {operation} {self.url}/{name}: timed out")
        if self.is_read_only and operation in ("write", "delete"):
            raise StorageDeniedError(f"cannot {operation} {self.url}/{name}: access denied")
