"""The tests that every `ObjectStore` must pass."""

from random import Random

import pytest

from dkv_services.backup.object_store import ObjectNotFoundError, ObjectStore
from dkv_services.backup.streams import CHUNK_BYTES

# An object of this size is uploaded to a bucket in two parts.
LARGE_BYTES = 9 * 2**20


def write_object(store: ObjectStore, name: str, data: bytes = b"data") -> None:
    """Store an object."""
    with store.open_write(name) as stream:
        stream.write(data)


def read_object(store: ObjectStore, name: str) -> bytes:
    """Return an object's contents."""
    with store.open_read(name) as stream:
        return stream.read()


def list_names(store: ObjectStore, prefix: str = "") -> list[str]:
    """Return the sorted names that start with `prefix`."""
    return sorted(entry.name for entry in store.list(prefix))


def fail_to_write(store: ObjectStore, name: str, size: int) -> None:
    """Write `size` bytes to an object, and then raise `ConnectionError` instead of finishing."""
    with store.open_write(name) as stream:
        stream.write(bytes(size))
        stream.flush()
        raise ConnectionError("the source failed")


class StoreContract:
    """Subclass this in a module whose `store` fixture is an empty store."""

    @pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 8 * 2**20, LARGE_BYTES])
    def test_object_appears_only_when_complete(self, store: ObjectStore, size: int) -> None:
        data = Random(size).randbytes(size)
        with store.open_write("a/b") as stream:
            stream.write(data[:7])
            stream.write(data[7:])
            assert list_names(store) == []
        assert list(store.list()) == [("a/b", size)]
        with store.open_read("a/b") as stream:
            assert stream.read(size // 2) == data[: size // 2]
            assert stream.read() == data[size // 2 :]

    @pytest.mark.parametrize("size", [1, 2 * CHUNK_BYTES, LARGE_BYTES])
    def test_failed_writer_changes_nothing(self, store: ObjectStore, size: int) -> None:
        write_object(store, "old")
        for name in ("old", "new"):
            with pytest.raises(ConnectionError, match="the source failed"):
                fail_to_write(store, name, size)
        assert list_names(store) == ["old"]
        assert read_object(store, "old") == b"data"

    def test_write_replaces_an_object(self, store: ObjectStore) -> None:
        write_object(store, "a")
        write_object(store, "a", b"new")
        assert read_object(store, "a") == b"new"

    def test_list_filters_by_string_prefix(self, store: ObjectStore) -> None:
        names = ["a/x", "a/y/z", "ab/x", "b", "c +%20é=#"]
        for name in names:
            write_object(store, name)
        for prefix in ("", "a", "a/", "a/x", "a/y", "missing/"):
            assert list_names(store, prefix) == [name for name in names if name.startswith(prefix)]

    def test_delete_ignores_missing_objects(self, store: ObjectStore) -> None:
        for name in ("a", "ab", "c/d"):
            write_object(store, name)
        store.delete([])
        store.delete(iter(["a", "missing", "c/d"]))
        assert list_names(store) == ["ab"]
        with pytest.raises(ObjectNotFoundError, match="a does not exist"):
            read_object(store, "a")
