"""Resolve the paths that commands write to, and refuse what other users have planted there.

A directory is *shared* if everyone can write to it. A stranger's link, pipe or file there could
redirect the data or capture it. Linux has a similar rule (`fs.protected_symlinks` and others), but
it may be off, and does not cover a link that a program resolves itself, or a file that it replaces.

A stranger's directory counts as planted, and thus as shared, only if its parent has the sticky bit,
like /tmp. Without that bit, others could replace any directory there, and the parent is usually a
container's volume, where owners differ for harmless reasons.

Windows has nothing to refuse, because its temporary directories are private, it has no pipes in
directories, and only privileged users can create links.
"""

import errno
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
lazy import tempfile

from dkv._host.files import HAS_FILE_MODES
from dkv._host.users import ROOT, find_account

_MAX_LINKS = 40  # The same limit as Linux has.


class PlantedError(PermissionError):
    """A path leads through, or to, something that another user may have planted."""

    def __init__(self, path: str, status: os.stat_result) -> None:
        owner = find_account(status.st_uid, status.st_gid)
        super().__init__(
            errno.EACCES,
            f"{path} belongs to the user {owner.name}, in a directory that other users can write "
            "to; choose a directory that only you can write to, and if you trust that user, move "
            "it there",
        )


class DirectoryEntry(NamedTuple):
    """A name in a directory. Nothing need exist under that name.

    Attributes:
        path: The path, with its links resolved.
        shared_parent: The status of the directory if it is shared, and otherwise None.
        is_parent_planted: Whether a stranger may have planted that directory.
    """

    path: str
    shared_parent: os.stat_result | None = None
    is_parent_planted: bool = False

    def check(self) -> os.stat_result | None:
        """Return the status of what has this name now, without following a link, or None.

        Raises:
            PlantedError: It is a stranger's link, pipe or file in a shared directory.
        """
        try:
            status = os.lstat(self.path)
        except FileNotFoundError:
            return None
        if not stat.S_ISDIR(status.st_mode) and self.is_planted(status):
            raise PlantedError(self.path, status)
        return status

    def is_planted(self, status: os.stat_result) -> bool:
        """Return whether a stranger may have planted this entry, which has the given status."""
        parent = self.shared_parent
        if parent is None or status.st_uid in own_users():
            return False
        if not self.is_parent_planted:
            if status.st_uid == parent.st_uid:  # The owner needs no shared directory for this.
                return False
            is_mounted = status.st_dev != parent.st_dev
            if stat.S_ISDIR(status.st_mode) and (is_mounted or not parent.st_mode & stat.S_ISVTX):
                return False
        # NFS can give this user's files to `nobody`, and some file systems have one fixed owner.
        with suppress(OSError), tempfile.TemporaryFile(dir=Path(self.path).parent) as probe:
            return status.st_uid != os.fstat(probe.fileno()).st_uid
        return True


def own_users() -> set[int]:
    """Return the ids of root, of this process's users, and of the user who has run sudo."""
    users = {ROOT.uid}
    if sys.platform != "win32":
        users.update((os.getuid(), os.geteuid()))
        with suppress(KeyError, ValueError):
            users.add(int(os.environ["SUDO_UID"]))
    return users


def check_directory(path: Path) -> None:
    """Check a directory that will hold keys or data, before it is created if it is missing.

    Raises:
        PlantedError: A stranger may have planted the directory, or a link on the way to it.
        OSError: The path cannot be resolved.
    """
    entry = find_entry(path)
    if (status := entry.check()) is not None and entry.is_planted(status):
        raise PlantedError(entry.path, status)


def find_entry(path: Path, *, follow_link: bool = True) -> DirectoryEntry:
    """Resolve a path, which need not exist. The result can change, so follow no link from it.

    Args:
        path: The path.
        follow_link: Whether to follow the last component too, if it is a link.

    Raises:
        PlantedError: The path leads through a stranger's link in a shared directory.
        OSError: The path cannot be resolved.
    """
    if not HAS_FILE_MODES:
        is_link = follow_link and os.path.islink(path)
        return DirectoryEntry(os.path.realpath(path) if is_link else str(path.absolute()))
    *_, (entry, _status) = walk(path, follow_link=follow_link)
    return entry


def walk(
    path: Path, *, follow_link: bool = True
) -> Iterator[tuple[DirectoryEntry, os.stat_result | None]]:
    """Like `find_entry`, but yield each directory and link on the way too, with its status."""
    with suppress(OSError):  # A user may be unable to reach the current directory from the root.
        os.stat(Path.cwd())
        path = path.absolute()
    parts = [*path.parts] if path.is_absolute() else [os.curdir, *path.parts]
    directory = DirectoryEntry("")  # The entries in this directory differ from it only in `path`.
    links = 0
    while parts:
        part = parts.pop(0)
        if os.path.isabs(part):
            directory = DirectoryEntry("")
        entry = directory._replace(path=os.path.join(directory.path, part))
        status = entry.check() if parts or follow_link else None
        if status is None:
            yield entry._replace(path=os.path.join(entry.path, *parts)), None
            return
        yield entry, status
        if _is_ordinary_link(entry.path, status):
            if (links := links + 1) > _MAX_LINKS:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            parts[:0] = Path(os.readlink(entry.path)).parts or [os.curdir]
        elif parts:
            if stat.S_ISLNK(status.st_mode):
                status = os.stat(entry.path)
            is_planted = entry.is_planted(status)
            is_shared = is_planted or status.st_mode & stat.S_IWOTH
            directory = DirectoryEntry(entry.path, status if is_shared else None, is_planted)


def _is_ordinary_link(path: str, status: os.stat_result) -> bool:
    """Only the kernel can follow a link in /proc to a pipe, or into another container."""
    if not stat.S_ISLNK(status.st_mode):
        return False
    with suppress(OSError):
        if status.st_dev == os.lstat("/proc/self").st_dev:
            return os.path.isfile(path)
    return True
