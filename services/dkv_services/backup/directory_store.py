"""An `ObjectStore` in a local directory. It needs no optional packages."""

import errno
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO

from dkv._errors import Misconfigured
from dkv._git.exclusion import GITIGNORE, ignore_directory
from dkv._host.files import exists, list_matching
from dkv._host.output_files import (
    TEMP_SUFFIX,
    create_private_directory,
    is_disk_full,
    remove_abandoned_temp_files,
    write_atomically,
)
from dkv._host.shared_directories import find_entry
from dkv_services.backup.object_store import (
    ObjectNotFoundError,
    StorageDeniedError,
    StorageError,
    StorageFullError,
    StorageUnreachableError,
    StoredObject,
)
from dkv_services.backup.streams import CHUNK_BYTES, reader_from, writer_to

_LOST_AND_FOUND = "lost+found"  # Most volumes have one, and only root can read it.
_TIMELINE_GLOB = "[0-9a-f]" * 32


class DirectoryStore:
    """Stores each object in a file that only its owner can read.

    Once it has written, it fails while its directory is absent. Creating that again would put the
    backup on the disk below a volume that is no longer mounted.

    Args:
        root: The directory. The first write creates it; until then the store is empty.
    """

    def __init__(self, root: Path) -> None:
        self.url = str(root)
        self._root = root
        # The root may be shared with other programs, so its temporary files are left alone.
        self._directories_to_skip = {root}
        # One of these paths exists as long as the volume is there. Device and inode numbers could
        # not tell, because they may change when it is mounted again.
        self._landmarks: tuple[Path, ...] = ()

    def begin_writing(self, *, create: bool) -> None:
        """Make sure that the directory exists, and keep the backups in it out of git.

        Args:
            create: Whether the directory may be missing or empty.

        Raises:
            Misconfigured: It is, and `create` is false.
        """
        with _storage_errors("write", self._root):
            find_entry(self._root / GITIGNORE, follow_link=False)  # This refuses a planted path.
            entries = list_matching(self._root, "[!.]*")
            entries = [entry for entry in entries if entry.name != _LOST_AND_FOUND]
            if not entries and not create:
                raise Misconfigured(
                    f"{self._root} {'is empty' if exists(self._root) else 'does not exist'}; "
                    "mount its volume, or pass --create to start a new backup there"
                )
            self._create_root()
            for entry in entries:
                if entry.match(_TIMELINE_GLOB) and any(entry.glob("*-*-*.dkv*")):
                    ignore_directory(entry)
        self._landmarks = tuple(entries) or (self._root,)

    def list(self, prefix: str = "") -> Iterator[StoredObject]:
        """Yield the complete files whose names start with `prefix`."""
        self._check_presence("list")
        parent, slash, start = prefix.rpartition("/")
        directory = self._root / parent
        with (
            _storage_errors("list", directory),
            suppress(FileNotFoundError),
            os.scandir(directory) as entries,
        ):
            if self._landmarks and parent:
                self._landmarks = (directory,)
            for entry in entries:
                if entry.name.startswith(start):
                    yield from self._list_entry(entry, parent + slash + entry.name)

    def _list_entry(self, entry: os.DirEntry[str], name: str) -> Iterator[StoredObject]:
        # A timeline may have been moved to another disk. Deeper links could form a loop.
        if entry.is_dir(follow_symlinks="/" not in name):
            if entry.name != _LOST_AND_FOUND:
                yield from self.list(f"{name}/")
        elif entry.is_file() and entry.name != GITIGNORE and not name.endswith(TEMP_SUFFIX):
            with suppress(FileNotFoundError):  # Another process has just deleted the file.
                yield StoredObject(name, entry.stat().st_size)

    @contextmanager
    def open_read(self, name: str) -> Iterator[IO[bytes]]:
        """Open a file for sequential reading."""
        path = self._root / name
        with _storage_errors("read", path):
            try:
                file = path.open("rb", buffering=0)
            except FileNotFoundError:
                raise ObjectNotFoundError(f"{path} does not exist") from None

        def read_chunk() -> bytes:
            with _storage_errors("read", path):
                return file.read(CHUNK_BYTES)

        with file:
            yield reader_from(iter(read_chunk, b""))

    @contextmanager
    def open_write(self, name: str) -> Iterator[IO[bytes]]:
        """Open a temporary file that gets its name when the `with` block succeeds."""
        path = self._root / name
        self._check_presence("write")
        with ExitStack() as pending_file:
            with _storage_errors("write", path):
                entry = find_entry(path, follow_link=False)
                self._prepare(path.parent)
                file = pending_file.enter_context(write_atomically(entry, replace=True))

            def write_chunk(data: bytes, is_last: bool) -> None:
                with _storage_errors("write", path):
                    file.write(data)
                    if is_last:
                        pending_file.close()

            with writer_to(write_chunk) as stream:
                yield stream

    def delete(self, names: Iterable[str]) -> None:
        """Delete files. Directories remain, because another process may be about to use them."""
        self._check_presence("delete from")
        for name in names:
            path = self._root / name
            with _storage_errors("delete", path):
                Path(find_entry(path, follow_link=False).path).unlink(missing_ok=True)

    def _check_presence(self, action: str) -> None:
        with _storage_errors(action, self._root):
            if self._landmarks and not any(map(exists, self._landmarks)):
                raise StorageUnreachableError(
                    f"cannot {action} {self._root}: the backup has vanished; mount its volume "
                    "again, or restart the agent if you have deleted the backup on purpose"
                )

    def _create_root(self) -> None:
        if not exists(self._root):
            create_private_directory(self._root)
            ignore_directory(self._root)

    def _prepare(self, directory: Path) -> None:
        if not self._landmarks:
            self._create_root()
        if self._landmarks != (directory,):
            create_private_directory(directory)
            self._landmarks = (directory,)
        # Scanning for every write would be slow. Once is enough, as a killed writer is restarted.
        if directory not in self._directories_to_skip:
            remove_abandoned_temp_files(str(directory), lambda _name: True)
            ignore_directory(directory)  # An existing root may have the user's files too.
            self._directories_to_skip.add(directory)


@contextmanager
def _storage_errors(action: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        message = f"cannot {action} {path}: {error.strerror}"
        if is_disk_full(error):
            raise StorageFullError(f"{message}; enlarge the volume or keep fewer backups") from None
        if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
            raise StorageDeniedError(
                f"{message}; check the directory's owner, mode and mount options"
            ) from None
        raise StorageError(message) from None
