"""Resolve the paths that commands write to, and refuse what other users have planted there.

A directory is *shared* if everyone can write to it, like /tmp, or if another user has created it in
a shared directory. That user's link, pipe or file there could redirect the data or capture it.
Linux has a similar rule (`fs.protected_symlinks` and its siblings), but it may be off, and does not
cover a link that a program resolves itself, or a file that it replaces.

Windows has nothing to refuse, because its temporary directories are private, it has no pipes in
directories, and only privileged users can create links.
"""

import errno
import os
import stat
import sys
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from dkv._host.users import ROOT, find_account

_MAX_LINKS = 40  # The same limit as Linux has.


class PlantedError(PermissionError):
    """A path leads through, or to, something that another user may have planted."""

    def __init__(self, path: str, problem: str) -> None:
        super().__init__(
            errno.EACCES,
            f"{path} {problem}, in a directory that other users can write to; remove it, or choose "
            "a directory that only you can write to",
        )


class DirectoryEntry(NamedTuple):
    """A name in a directory, which other users cannot redirect to another directory.

    Attributes:
        dir_fd: The directory that `name` is relative to, for the functions of `os`.
        name: The path from there. Nothing need exist at it.
        path: The whole path, for messages.
        is_shared: Whether the entry's directory is shared.
    """

    dir_fd: int | None
    name: str
    path: str
    is_shared: bool

    @property
    def directory(self) -> str:
        """The entry's directory, relative to `dir_fd`."""
        return os.path.dirname(self.name) or os.curdir

    def check(self) -> os.stat_result | None:
        """Return the status of what has this name now, without following a link, or None.

        Raises:
            PlantedError: It is another user's link, pipe or file in a shared directory.
        """
        try:
            status = os.lstat(self.name, dir_fd=self.dir_fd)
        except FileNotFoundError:
            return None
        if self.is_shared:
            _check_file(self.path, status)
        return status


def check_directory(path: Path, also_trusted: Collection[int] = ()) -> set[int]:
    """Check a directory whose files a command opens by their paths. It need not exist.

    This is stricter than `find_entry`. It also refuses another user's directory in a shared one,
    because that user could change its contents, or swap it for a link, at any time. The owners of
    the directories above are trusted, because they could do the same in any directory of theirs.

    Args:
        path: The directory.
        also_trusted: The ids of further users whose directories and files are accepted.

    Returns:
        The ids of the users who own the directories and links on the way.

    Raises:
        PlantedError: Another user may have planted the directory, or something in it.
        OSError: The path cannot be resolved.
    """
    owners: set[int] = set()
    if sys.platform != "win32":
        trusted = {*_trusted_users(), *also_trusted}
        with ExitStack() as stack, suppress(FileNotFoundError):
            for entry, status in _walk(stack, [*_split(path), os.curdir], trusted):
                if status is not None:
                    if entry.is_shared:
                        _check_owner(entry.path, status, trusted | owners)
                    owners.add(status.st_uid)
            for child in path.iterdir() if entry.is_shared else ():
                with suppress(FileNotFoundError):
                    _check_owner(str(child), child.lstat(), trusted | owners)
    return owners


@contextmanager
def find_entry(path: Path, *, follow_link: bool = False) -> Iterator[DirectoryEntry]:
    """Resolve a path, and keep the result valid during the block.

    The entry itself can change at any moment, so use it only with calls that follow no link.

    Args:
        path: The path. Its directory must exist.
        follow_link: Whether to follow the last component too, if it is a link.

    Raises:
        PlantedError: The path leads through another user's link in a shared directory.
        OSError: The path cannot be resolved.
    """
    if sys.platform == "win32":
        name = os.path.realpath(path) if follow_link and os.path.islink(path) else str(path)
        yield DirectoryEntry(None, name, name, is_shared=False)
    else:
        with ExitStack() as stack:
            *_, (entry, _status) = _walk(stack, _split(path), _trusted_users(), follow_link)
            yield entry


def own_users() -> set[int]:
    """Return the ids of root and of the user who has run this command, even through sudo."""
    users = {ROOT.uid}
    if sys.platform != "win32":
        users.add(os.getuid())
        with suppress(KeyError, ValueError):
            users.add(int(os.environ["SUDO_UID"]))
    return users


def _trusted_users() -> set[int]:
    users = own_users()
    if sys.platform != "win32":
        users.add(os.geteuid())  # Root may be acting as a node's user.
    return users


def _check_file(path: str, status: os.stat_result) -> None:
    if not stat.S_ISDIR(status.st_mode):
        _check_owner(path, status, _trusted_users())
        if status.st_nlink > 1:  # A hard link does not show who has created it.
            raise PlantedError(path, "has several hard links")


def _check_owner(path: str, status: os.stat_result, trusted: Collection[int]) -> None:
    if status.st_uid not in trusted:
        owner = find_account(status.st_uid, status.st_gid)
        raise PlantedError(path, f"belongs to the user {owner.name}")


if sys.platform != "win32":
    # O_PATH and O_SEARCH need no permission to list the directory.
    _SEARCH_ONLY: int = getattr(os, "O_PATH", getattr(os, "O_SEARCH", os.O_RDONLY))

    def _split(path: Path) -> list[str]:
        """Return a path's components, from the root if this user can reach them that way."""
        with suppress(OSError):
            os.stat(Path.cwd())
            path = path.absolute()
        return [*path.parts] if path.name else [*path.parts, os.curdir]

    def _walk(
        stack: ExitStack, parts: list[str], trusted: Collection[int], follow_link: bool = True
    ) -> Iterator[tuple[DirectoryEntry, os.stat_result | None]]:
        """Resolve a path as the kernel does, and yield each component with its status."""
        is_shared = bool(parts[0] != "/" and os.stat(os.curdir).st_mode & stat.S_IWOTH)
        directory = DirectoryEntry(
            None, "", "", is_shared
        )  # Here, `is_shared` is about its contents.
        links = 0
        while parts:
            part = parts.pop(0)
            entry = directory._replace(
                name=os.path.join(directory.name, part),
                path=os.path.join(directory.path, part),
                is_shared=directory.is_shared and not os.path.isabs(part),
            )
            try:
                status = os.lstat(entry.name, dir_fd=entry.dir_fd)
            except FileNotFoundError:
                if parts:
                    raise
                yield entry, None
                return
            yield entry, status
            if (parts or follow_link) and _is_ordinary_link(entry, status):
                if (links := links + 1) > _MAX_LINKS:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
                parts[:0] = Path(_read_link(entry)).parts or [os.curdir]
            elif parts:
                directory = _enter(stack, entry, trusted)

    def _is_ordinary_link(entry: DirectoryEntry, status: os.stat_result) -> bool:
        """Only the kernel can follow a link in /proc to a pipe, or into another container."""
        if not stat.S_ISLNK(status.st_mode):
            return False
        with suppress(OSError):
            if status.st_dev == os.lstat("/proc/self").st_dev:
                return stat.S_ISREG(os.stat(entry.name, dir_fd=entry.dir_fd).st_mode)
        return True

    def _read_link(entry: DirectoryEntry) -> str:
        if entry.is_shared and hasattr(os, "O_PATH"):
            # Without the sticky bit, others could swap the link between the check and the read.
            fd = os.open(entry.name, _SEARCH_ONLY | os.O_NOFOLLOW, dir_fd=entry.dir_fd)
            try:
                _check_file(entry.path, os.fstat(fd))
                return os.readlink("", dir_fd=fd)
            finally:
                os.close(fd)
        entry.check()
        return os.readlink(entry.name, dir_fd=entry.dir_fd)

    def _enter(stack: ExitStack, entry: DirectoryEntry, trusted: Collection[int]) -> DirectoryEntry:
        """Step into a directory. If others could swap it for a link, hold it open."""
        if entry.is_shared:
            flags = _SEARCH_ONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
            fd = os.open(entry.name, flags, dir_fd=entry.dir_fd)
            stack.callback(os.close, fd)
            entry = entry._replace(dir_fd=fd, name=os.curdir)
        status = os.stat(entry.name, dir_fd=entry.dir_fd)
        is_planted = entry.is_shared and status.st_uid not in trusted
        return entry._replace(is_shared=is_planted or bool(status.st_mode & stat.S_IWOTH))
