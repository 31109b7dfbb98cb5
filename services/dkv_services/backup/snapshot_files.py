"""Write, find and read single snapshots: files, pipes or objects, possibly encrypted."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from glob import glob
from itertools import chain
from os.path import isdir
from pathlib import Path
from typing import IO

from dkv._errors import Misconfigured
from dkv._host.files import input_name, open_input
from dkv._host.output_files import is_stream, open_output
from dkv_services.backup.catalog import find_timelines
from dkv_services.backup.encryption import AGE_MAGIC, AgeIdentity, decrypting, unencrypted_warning
from dkv_services.backup.object_store import (
    BucketUrl,
    ObjectNotFoundError,
    ObjectStore,
    StorageDeniedError,
    parse_url,
)
from dkv_services.backup.stores import open_store
from dkv_services.backup.streams import CHUNK_BYTES, reader_from

_EXISTS_HINT = "use --force to overwrite it"
_AGE_ARMOR = b"-----BEGIN AGE ENCRYPTED"
_PEEK_BYTES = 32  # This leaves room for a byte order mark or a blank line before the armor.


@contextmanager
def create_snapshot(url: str, replace: bool) -> Iterator[IO[bytes]]:
    """Open a stream that becomes a file or an object when the `with` block succeeds.

    Args:
        url: A path, `-` for standard output, or the URL of an object.
        replace: Whether to overwrite an existing file or object.

    Raises:
        Misconfigured: The name is taken, or the file cannot be written.
        StorageError: The object cannot be written.
    """
    location = parse_url(url)
    if isinstance(location, Path):
        with open_output(location, replace=replace, exists_hint=_EXISTS_HINT) as stream:
            yield stream
        return
    store, name = _locate_object(location, None)

    def check_name_is_free() -> None:
        if not replace and _has_data(store, name):
            raise Misconfigured(f"{url} already exists; choose another name or {_EXISTS_HINT}")

    check_name_is_free()
    with store.open_write(name) as stream:
        yield stream
        check_name_is_free()  # obstore cannot make a multipart upload conditional.


def is_snapshot(url: str, on_wait: Callable[[str], None] | None = None) -> bool:
    """Return whether `url` names a file, a pipe or an object, rather than a directory or prefix.

    `on_wait` is as for `open_store`.

    Raises:
        StorageError: The store cannot be read.
    """
    location = parse_url(url)
    if isinstance(location, Path):
        return is_stream(location) or not isdir(location)
    if not location.path:
        return False
    try:
        # List first, because a repository's credentials may be valid only under its prefix.
        if any(find_timelines([entry]) for entry in open_store(url, on_wait).list()):
            return False
    except StorageDeniedError:
        return True  # Reading an object does not require the permission to list.
    return _has_data(*_locate_object(location, on_wait))


def snapshot_name(url: str) -> str:
    """Return how messages should refer to a snapshot that is being read."""
    location = parse_url(url)
    return input_name(location) if isinstance(location, Path) else url


@contextmanager
def open_snapshot(
    url: str, identities: Sequence[AgeIdentity], warn: Callable[[str], None]
) -> Iterator[IO[bytes]]:
    """Open a snapshot, and decrypt it if necessary. Only an unencrypted file can seek.

    Args:
        url: A path, `-` for standard input, or the URL of an object.
        identities: The keys to try if the snapshot is encrypted.
        warn: Is told if there are identities, but the snapshot is not encrypted, and about any
            wait for a bucket.

    Raises:
        Misconfigured: The file cannot be read, or the snapshot cannot be decrypted.
        StorageError: The object cannot be read.
    """
    with _open_stored(url, warn) as stored:
        start, stream = _peek(stored, _PEEK_BYTES)
        if _AGE_ARMOR in start:
            raise Misconfigured(
                f"{snapshot_name(url)} is in age's ASCII armor, which dkv does not support; pipe "
                "it through `age --decrypt --identity FILE`, and pass - instead"
            )
        if start.startswith(AGE_MAGIC):
            with decrypting(stream, identities, snapshot_name(url)) as plaintext:
                yield plaintext
        else:
            if identities:
                warn(unencrypted_warning(snapshot_name(url)))
            yield stream


def has_encrypted_snapshots(directory: Path) -> bool:
    """Return whether the agent has left encrypted backups here."""
    return bool(glob("*/*-snapshot-*.dkv.age", root_dir=directory))


def _open_stored(url: str, on_wait: Callable[[str], None]) -> AbstractContextManager[IO[bytes]]:
    location = parse_url(url)
    if isinstance(location, Path):
        return open_input(location)
    store, name = _locate_object(location, on_wait)
    return store.open_read(name)


def _peek(stream: IO[bytes], size: int) -> tuple[bytes, IO[bytes]]:
    """Return the first bytes of a stream, and a stream that still starts with them."""
    start = stream.read(size)
    if stream.seekable():
        stream.seek(max(0, stream.tell() - len(start)))
        return start, stream
    return start, reader_from(chain([start], iter(partial(stream.read, CHUNK_BYTES), b"")))


def _locate_object(
    location: BucketUrl, on_wait: Callable[[str], None] | None
) -> tuple[ObjectStore, str]:
    prefix, _slash, name = location.path.rpartition("/")
    return open_store(str(location._replace(path=prefix)), on_wait), name


def _has_data(store: ObjectStore, name: str) -> bool:
    try:
        with store.open_read(name) as stream:
            return bool(stream.read(1))  # Some servers present a prefix as an empty object.
    except ObjectNotFoundError:
        return False
