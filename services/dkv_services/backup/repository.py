"""Read a backup repository: download and decrypt objects, and check them against their names."""

import io
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import IO

from dkv._errors import Misconfigured
from dkv._limits import MIB
from dkv_actors.core.kv.version import Version
from dkv_services.backup.catalog import BackupObject, Kind, Timeline, find_timelines
from dkv_services.backup.download_cache import DownloadCache
from dkv_services.backup.encryption import (
    AgeIdentity,
    DecryptionError,
    WrongIdentityError,
    decrypting,
    unencrypted_warning,
)
from dkv_services.backup.file_format import OTHER_BACKUP_ADVICE, BackupError, BackupReader
from dkv_services.backup.object_store import (
    ObjectNotFoundError,
    ObjectStore,
    StorageUnreachableError,
)
from dkv_services.backup.segments import SegmentReader

_PREFETCHED_OBJECTS = 16
# Larger objects are streamed, because the latency of a request no longer dominates their download.
_MAX_PREFETCHED_OBJECT_BYTES = 2 * MIB


class ObjectError(BackupError):
    """An object is missing or corrupt, or does not match its name.

    Attributes:
        object: The object.
        problem: What is wrong with it.
    """

    def __init__(self, item: BackupObject, problem: str) -> None:
        super().__init__(f"{item.name}: {problem}")
        self.object = item
        self.problem = problem


class IdentityError(Misconfigured):
    """An object is encrypted, and no identity was given that can decrypt it.

    Attributes:
        object: The object.
    """

    def __init__(self, item: BackupObject, message: str) -> None:
        super().__init__(message)
        self.object = item


class Repository:
    """Reads the objects at a URL. Not thread-safe.

    All reads may raise `ObjectError`, `IdentityError` or `StorageError`.

    Args:
        store: The storage at the URL.
        identities: The private keys for encrypted objects.
        cache: Keeps what has been read, so that no object is downloaded twice.
        warn: Is told about the first unencrypted object that is read, if there are identities.

    Attributes:
        store: The storage at the URL.
    """

    def __init__(
        self,
        store: ObjectStore,
        identities: Sequence[AgeIdentity] = (),
        cache: DownloadCache | None = None,
        warn: Callable[[str], None] = lambda _message: None,
    ) -> None:
        self.store = store
        self._identities = identities
        self._cache = cache
        self._warn = warn
        self._expects_encryption = bool(identities)
        self._downloads: dict[BackupObject, Future[bytes]] = {}
        self._readable_recipients_tags: set[str] = set()

    def streaming(self) -> Repository:
        """Return a reader without the cache and the warning, for a look at the start of objects."""
        return Repository(self.store, self._identities)

    def timelines(self) -> list[Timeline]:
        """List the repository, and return its timelines with the most recently written last.

        Raises:
            BackupError: There are none.
        """
        timelines = find_timelines(self.store.list(""))
        if not timelines:
            raise BackupError(
                f"no continuous backup was found at {self.store.url}; check that this is the URL "
                "that `dkvctl backup run` was given. To restore a snapshot, name its file"
            )
        return timelines

    @contextmanager
    def open_base(self, item: BackupObject) -> Iterator[BackupReader]:
        """Open a base snapshot. A `BackupError` in the block becomes an `ObjectError`."""
        with self._open_content(item) as stream:
            reader = BackupReader(stream, item.name)
            header = reader.header
            position = (header.cluster_id, header.revision, header.applied_index)
            if position != (item.cluster, item.revision, item.log_index):
                raise ObjectError(item, "the snapshot does not match its name")
            yield reader

    @contextmanager
    def open_segment(self, item: BackupObject) -> Iterator[SegmentReader]:
        """Like `open_base`, for a segment or an object with access rules."""
        with self._open_content(item) as stream:
            yield SegmentReader(stream, item)

    @contextmanager
    def open(self, item: BackupObject) -> Iterator[BackupReader | SegmentReader]:
        """Like `open_base`, for any object other than a gap marker."""
        if item.kind is Kind.SNAPSHOT:
            with self.open_base(item) as base:
                yield base
        else:
            with self.open_segment(item) as segment:
                yield segment

    def versions(self, item: BackupObject) -> Iterator[list[Version]]:
        """Yield an object's versions in batches, and verify its hash after the last batch."""
        with self.open(item) as reader:
            yield from reader.versions()

    def read_access(self, item: BackupObject) -> bytes:
        """Return the serialized access rules in an `access` object or a base snapshot."""
        with self.open(item) as reader:
            for _batch in reader.versions():
                pass  # The hash that covers the header is at the end.
            if reader.access_tag != item.access_tag:
                raise ObjectError(item, "the access rules do not match the object's name")
            return reader.header.access

    def prefetch(self, items: Iterable[BackupObject]) -> Generator[BackupObject]:
        """Yield the objects in order, while downloading the next few in the background.

        A failed download raises its error only when the caller opens that object.
        """
        window: deque[BackupObject] = deque()
        pool = ThreadPoolExecutor(_PREFETCHED_OBJECTS, "prefetch")
        try:
            for item in items:
                if self._should_prefetch(item):
                    self._downloads[item] = pool.submit(self._download, item)
                window.append(item)
                if len(window) >= _PREFETCHED_OBJECTS:
                    yield window[0]
                    self._downloads.pop(window.popleft(), None)
            yield from window
        finally:
            for item in window:
                self._downloads.pop(item, None)
            pool.shutdown(wait=False)

    def _should_prefetch(self, item: BackupObject) -> bool:
        is_cached = self._cache is not None and item.name in self._cache
        return not is_cached and 0 < item.size <= _MAX_PREFETCHED_OBJECT_BYTES

    def _download(self, item: BackupObject) -> bytes:
        with self.store.open_read(item.name) as stream:
            # The extra byte reveals an object that has grown since it was listed.
            return stream.read(item.size + 1)

    @contextmanager
    def _open_content(self, item: BackupObject) -> Iterator[IO[bytes]]:
        """Open an object's plaintext, and attribute any errors to the object."""
        try:
            if self._cache is None:
                with self._open_decrypted(item) as stream:
                    yield stream
            else:
                if item.name not in self._cache:
                    with self._open_decrypted(item) as stream:
                        self._cache.add(item.name, stream, item.size)
                yield self._cache.open(item.name)
        except ObjectError:
            raise
        except ObjectNotFoundError as error:
            raise ObjectError(item, "the object is missing") from error
        except WrongIdentityError as error:
            if item.recipients_tag in self._readable_recipients_tags:
                raise ObjectError(item, "the encryption header is corrupt") from error
            raise IdentityError(
                item,
                f"cannot decrypt {item.name}: the identity does not match any of its recipients; "
                "pass --identity with the private key of a recipient that the agent was given",
            ) from error
        except DecryptionError as error:
            raise ObjectError(item, "the encrypted data is corrupt or truncated") from error
        except BackupError as error:
            problem = str(error).removeprefix(f"{item.name}: ").replace(item.name, "the object")
            raise ObjectError(item, problem.removesuffix(f". {OTHER_BACKUP_ADVICE}")) from error

    @contextmanager
    def _open_decrypted(self, item: BackupObject) -> Iterator[IO[bytes]]:
        if item.is_encrypted and not self._identities:
            raise IdentityError(
                item,
                "the backup is encrypted, but no identity was given; pass the file from `dkvctl "
                "backup keygen FILE` with --identity FILE, or set DKV_BACKUP_IDENTITY",
            )
        if self._expects_encryption and not item.is_encrypted:
            self._expects_encryption = False
            self._warn(unencrypted_warning(item.name))
        with ExitStack() as exit_stack:
            stream: IO[bytes]
            download = self._downloads.pop(item, None)
            # A store waits out an outage only on this thread.
            if download and not isinstance(download.exception(), StorageUnreachableError):
                stream = io.BytesIO(download.result())
            else:
                stream = exit_stack.enter_context(self.store.open_read(item.name))
            if item.is_encrypted:
                stream = exit_stack.enter_context(decrypting(stream, self._identities))
            yield stream
        self._readable_recipients_tags.add(item.recipients_tag)
