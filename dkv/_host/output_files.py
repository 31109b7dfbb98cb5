"""Write output files atomically, so that a file is either complete or absent.

1. The data goes to `NAME.XXXXXXXX.partial` in the target directory. The writer holds a file lock.
2. After fsync, the temporary file is moved to its final name. An existing file is untouched until
   then.
3. On error the temporary file is deleted. A killed process leaves the file behind, unlocked, and
   the next write to the same name deletes it.

Standard output (`-`), pipes and devices are written directly. A link or another user's pipe counts
as an existing file. What another user has planted in a directory such as /tmp is refused even if
files may be replaced; see `shared_directories`. A secret file is kept out of git (`dkv._git`).

On Windows, an open file cannot be deleted, which takes the place of the lock. A file is private
there if `mode` says so, whatever the permissions of the file that it replaces.
"""

import errno
import io
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from dkv._git.exclusion import exclude_secret, exclude_temporary_file
from dkv._host.disk import UNSUPPORTED_ERRNOS, sync_file
from dkv._host.file_lock import lock_file
from dkv._host.files import FileError, exists, inherited_descriptor, is_same_file, sync_directory
from dkv._host.shared_directories import DirectoryEntry, PlantedError, find_entry, own_users

if sys.platform == "win32":
    from dkv._host import windows

TEMP_SUFFIX = ".partial"
_TEMP_GIT_PATTERN = f"*.????????{TEMP_SUFFIX}".encode()
# These errors mean that the directory is not writable, or that the target is a bind mount.
_CANNOT_REPLACE_ERRNOS = (errno.EACCES, errno.EPERM, errno.EROFS, errno.EBUSY)
# Network and FUSE file systems may not support syncing a directory, and a directory that is not
# readable cannot be opened for it.
_CANNOT_SYNC_DIRECTORY_ERRNOS = (*UNSUPPORTED_ERRNOS, errno.EBADF, errno.EACCES)
# The target's name is truncated in the temporary name, to stay within the file name limit.
_MAX_STEM_CHARS = 50


def is_stream(path: Path) -> bool:
    """Return whether the path refers to an open file descriptor, such as `-` or /dev/fd/3."""
    # The second argument is the descriptor that `-` stands for.
    return inherited_descriptor(path, 0) is not None


def is_stdout(path: Path) -> bool:
    """Return whether the output path refers to standard output."""
    return inherited_descriptor(path, 1) == 1


@contextmanager
def open_output(
    path: Path,
    *,
    replace: bool = False,
    mode: int = 0o600,
    secret: bool = True,
    exists_hint: str = "move the existing file",
) -> Iterator[IO[bytes]]:
    """Open a stream that durably becomes the file `path` when the `with` block succeeds.

    If the block raises, an existing file is left unchanged.

    Args:
        path: The target file, or `-` for standard output.
        replace: Whether an existing file may be replaced. The new file inherits its owner and mode,
            as far as the file system allows.
        mode: The permission bits of a file that did not exist before.
        secret: Whether git must be told to ignore the file.
        exists_hint: The remedy that the error suggests if the file exists and `replace` is false.

    Yields:
        The binary stream to write to.

    Raises:
        FileError: The file already exists, may have been planted, or cannot be written.
    """
    try:
        with _open_target(path, replace, mode, secret) as stream:
            yield stream
    except BrokenPipeError:  # The caller handles a closed pipe.
        raise
    except FileExistsError:
        message = f"{path} already exists; choose another name or {exists_hint}"
        raise FileError(message) from None
    except OSError as error:
        message = f"cannot write {path}: {error.strerror}"
        is_denied = error.errno in _CANNOT_REPLACE_ERRNOS and not isinstance(error, PlantedError)
        if is_denied and os.path.isfile(path) and os.access(path, os.W_OK):
            message += (
                " (the file cannot be replaced atomically); pass - as the file name and "
                "redirect standard output instead"
            )
        raise FileError(message) from error


def check_output(path: Path) -> None:
    """Refuse a planted file early, before work that precedes `open_output` and cannot be undone.

    Other problems are left to `open_output`, because that work may yet create the directory.

    Raises:
        FileError: Another user may have planted the file, or a link on the way to it.
    """
    try:
        if not is_stream(path):
            find_entry(path)
    except PlantedError as error:
        raise FileError(f"cannot write {path}: {error.strerror}") from error
    except OSError:
        pass


@contextmanager
def _open_target(path: Path, replace: bool, mode: int, secret: bool) -> Iterator[IO[bytes]]:
    if (fd := inherited_descriptor(path, 1)) is not None:
        if secret:
            exclude_redirected_output(fd)
        sys.stdout.flush()
        with _open_stream(os.dup(fd), replace) as stream:
            yield stream
        return
    # As with O_EXCL, a new file is not created through a link, which anyone may have planted.
    target = find_entry(path, follow_link=replace)
    target.check()
    if _is_special_file(Path(target.path)):
        sys.stdout.flush()
        with _open_stream(Path(target.path), replace and not target.shared_parent) as stream:
            yield stream
    else:
        directory, name = os.path.split(target.path)
        with suppress(PermissionError):  # A drop directory can be written, but not listed.
            remove_abandoned_temp_files(directory, lambda stem: stem == name[:_MAX_STEM_CHARS])
        with write_atomically(target, replace, mode) as stream:
            if secret:
                exclude_temporary_file(_temp_path(target), _TEMP_GIT_PATTERN)
            yield stream
            if secret:  # Not earlier, because after a failure the name may be the user's file.
                exclude_secret(target.path)


@contextmanager
def write_atomically(
    target: DirectoryEntry, replace: bool, mode: int = 0o600
) -> Iterator[IO[bytes]]:
    """Like `open_output` for a regular file, but do not look for abandoned temporary files.

    Raises:
        FileExistsError: The file exists, and `replace` is false.
        OSError: The file may have been planted, or cannot be written.
    """
    if target.check() is not None and not replace:
        raise FileExistsError
    temp_path = _temp_path(target)
    try:
        with open(_create_temp_file(temp_path, mode), "wb") as stream:
            try:
                yield stream
            except BaseException:
                with suppress(OSError):  # A failure to flush must not hide the first error.
                    stream.close()
                raise
            stream.flush()
            _commit(stream, temp_path, target, replace)
    except BaseException:
        with suppress(OSError):
            os.unlink(temp_path)
        raise
    _sync_directory_if_supported(os.path.dirname(target.path) or os.curdir)


def _temp_path(target: DirectoryEntry) -> str:
    directory, name = os.path.split(target.path)
    return os.path.join(directory, f"{name[:_MAX_STEM_CHARS]}.{os.urandom(4).hex()}{TEMP_SUFFIX}")


def create_private_directory(path: Path) -> None:
    """Durably create a directory and its missing parents with mode 700, or raise `OSError`."""
    for directory in reversed((path, *path.parents)):
        if not directory.exists():
            directory.mkdir(mode=0o700, exist_ok=True)
            _sync_directory_if_supported(directory.parent)


def is_disk_full(error: OSError) -> bool:
    """Return whether a write failed for lack of space or quota."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def _sync_directory_if_supported(directory: str | Path) -> None:
    try:
        sync_directory(directory)
    except OSError as error:
        if error.errno not in _CANNOT_SYNC_DIRECTORY_ERRNOS:
            raise


def remove_abandoned_temp_files(directory: str, matches: Callable[[str], object]) -> None:
    """Delete the temporary files that killed processes have left in a directory.

    Args:
        directory: The directory to clean.
        matches: Selects files. It receives the first 50 characters of the file's final name.

    Raises:
        OSError: The directory cannot be listed.
    """
    for file_name in os.listdir(directory):
        name, _dot, random_part = file_name.removesuffix(TEMP_SUFFIX).rpartition(".")
        if not file_name.endswith(TEMP_SUFFIX) or len(random_part) != 8 or not matches(name):
            continue
        with suppress(OSError):  # The file is still locked, or has just been renamed.
            _delete_unless_locked(os.path.join(directory, file_name))


def _is_special_file(path: Path) -> bool:
    """Return whether the path is a pipe, device or directory, which must not be replaced."""
    try:
        return not stat.S_ISREG(os.stat(path).st_mode)
    except FileNotFoundError:
        return False


def exclude_redirected_output(fd: int) -> None:
    """Like `exclude_secret`, for the file to which a shell has redirected a descriptor, if any."""
    with suppress(OSError):
        if sys.platform == "darwin":
            import fcntl

            path = os.fsdecode(fcntl.fcntl(fd, fcntl.F_GETPATH, bytes(1024)).rstrip(b"\0"))
        else:  # Windows has no such link, and PowerShell redirects through a pipe.
            path = os.readlink(f"/proc/self/fd/{fd}")
        if os.path.isfile(path):
            exclude_secret(path)


if sys.platform == "win32":

    def _open_stream(file: Path | int, replace: bool) -> IO[bytes]:
        return io.BufferedWriter(windows.RedirectedStream(file, "w"))

    def _create_temp_file(temp_path: str, mode: int) -> int:
        return windows.create_file(temp_path, private=not mode & stat.S_IROTH)

    def _delete_unless_locked(path: str) -> None:
        os.unlink(path)

    def _commit(stream: IO[bytes], temp_path: str, target: DirectoryEntry, replace: bool) -> None:
        sync_file(stream.fileno())
        stream.close()  # An open file cannot be renamed.
        windows.move_file(temp_path, target.path, replace=replace)

else:

    def _open_stream(file: Path | int, replace: bool) -> IO[bytes]:
        if replace or isinstance(file, int):
            return open(file, "wb")
        # Check before opening, which waits for a pipe's reader, and again in case of a swap.
        if _may_be_planted(file.lstat()):
            raise FileExistsError
        fd = os.open(file, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        if _may_be_planted(os.fstat(fd)):
            os.close(fd)
            raise FileExistsError
        return open(fd, "wb")

    def _may_be_planted(status: os.stat_result) -> bool:
        if stat.S_ISFIFO(status.st_mode):
            return status.st_uid not in own_users()
        return stat.S_ISLNK(status.st_mode) or stat.S_ISREG(status.st_mode)

    def _create_temp_file(temp_path: str, mode: int) -> int:
        """Create and lock the temporary file, and return its descriptor."""
        while True:
            fd = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
            # The lock keeps `remove_abandoned_temp_files` from deleting the file. A file system
            # without locks is safe too, because that function deletes only files that it can lock.
            with suppress(OSError):
                lock_file(fd, wait=True)
            if is_same_file(fd, temp_path):
                return fd
            os.close(fd)  # Another process deleted the file as abandoned before it was locked.

    def _delete_unless_locked(path: str) -> None:
        fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            lock_file(fd)
            os.unlink(path)
        finally:
            os.close(fd)

    def _commit(stream: IO[bytes], temp_path: str, target: DirectoryEntry, replace: bool) -> None:
        # A file that was planted meanwhile must not pass on its owner and mode. Nor must a hard
        # link in a shared directory, because it does not show who has created it.
        old = target.check() if replace else None
        if old and stat.S_ISREG(old.st_mode) and not (target.shared_parent and old.st_nlink > 1):
            _copy_permissions(stream.fileno(), old)
        sync_file(stream.fileno())
        # Move the file while it is locked, so that no other process deletes it.
        _move_into_place(temp_path, target.path, replace)

    def _copy_permissions(fd: int, old: os.stat_result) -> None:
        """Copy owner, group and mode from the file that will be replaced.

        Some file systems refuse these changes. The file then keeps the mode that it was created
        with, which the caller has chosen as safe for its content.
        """
        for owner, group in ((old.st_uid, -1), (-1, old.st_gid)):
            with suppress(OSError):
                os.fchown(fd, owner, group)
        same_group = os.fstat(fd).st_gid == old.st_gid
        with suppress(OSError):
            os.fchmod(fd, stat.S_IMODE(old.st_mode) & (0o777 if same_group else 0o707))

    def _move_into_place(temp_path: str, target: str, replace: bool) -> None:
        """Move the temporary file to its final name.

        Raises:
            FileExistsError: The target was created in the meantime, and `replace` is false.
        """
        if replace:
            os.replace(temp_path, target)
            return
        try:
            os.link(temp_path, target)
        except FileExistsError:
            raise
        except OSError:  # The file system has no hard links.
            if exists(target, follow_symlinks=False):
                raise FileExistsError from None
            os.rename(temp_path, target)
        else:
            os.unlink(temp_path)
