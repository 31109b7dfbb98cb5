"""Lets a command that root has started work in a directory that belongs to a service's user.

That user can replace anything in the directory with a link at any moment, so no check makes it safe
for root to write there. The command takes on the user's ids instead. The kernel then limits what a
link can reach, and new files have the right owner from the start.

The ids apply to all threads. For any user other than root, nothing here has an effect.
"""

import errno
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import IO, NamedTuple

from dkv._errors import Misconfigured

if sys.platform != "win32":
    import pwd


class Account(NamedTuple):
    """A user of the operating system, and their primary group."""

    name: str
    uid: int
    gid: int


ROOT = Account("root", 0, 0)
_MAX_NESTED_LINKS = 8


def is_root() -> bool:
    """Return whether root has started this process, whichever user it is acting as."""
    return sys.platform != "win32" and os.getuid() == ROOT.uid


def find_owner(path: Path) -> Account:
    """Return the last owner other than root on the way to a path, which need not exist.

    The way ends at a link that is not root's, because its owner decides where the rest leads.
    """
    owner = ROOT
    for status in _stat_along(path):
        if status.st_uid != ROOT.uid:
            owner = find_account(status.st_uid, status.st_gid)
            if stat.S_ISLNK(status.st_mode):
                break
    return owner


def find_account(uid: int, default_gid: int) -> Account:
    """Return the user with this id. One without a name has the group `default_gid`."""
    if sys.platform != "win32":
        with suppress(KeyError):  # In a container, a user often has no name.
            entry = pwd.getpwuid(uid)
            return Account(entry.pw_name, uid, entry.pw_gid)
    return Account(str(uid), uid, default_gid)


def _stat_along(path: Path, depth: int = 0) -> Iterator[os.stat_result]:
    """Yield the status of each directory, link and file on a path that the user can reach."""
    with suppress(OSError):
        path = path.absolute()
        for component in (*reversed(path.parents), path):
            status = component.lstat()
            yield status
            if stat.S_ISLNK(status.st_mode) and depth < _MAX_NESTED_LINKS:
                yield from _stat_along(component.parent / component.readlink(), depth + 1)


@contextmanager
def acting_as(account: Account) -> Iterator[None]:
    """Access files as `account` during the block. The process must belong to root.

    Raises:
        Misconfigured: The process may not change its user, as in a container without capabilities.
    """
    with ExitStack() as undo:
        if sys.platform != "win32" and os.geteuid() != account.uid:
            previous = find_account(os.geteuid(), os.getegid())
            _switch_to(account)
            undo.callback(_switch_to, previous)
        yield


def _switch_to(account: Account) -> None:
    if sys.platform != "win32":
        try:
            os.seteuid(ROOT.uid)  # Only root may make the other changes.
            os.initgroups(account.name, account.gid)  # The same groups as systemd gives the user.
            os.setegid(account.gid)
            os.seteuid(account.uid)
        except OSError as error:
            raise Misconfigured(
                f"cannot switch to the user {account.name}: {error.strerror}; run the command as "
                "that user"
            ) from error


def as_caller(*paths: Path) -> AbstractContextManager[None]:
    """Within `acting_as`, return to root to open paths that root has named.

    If the current user could have redirected one of them, they are opened as that user, because it
    could lead to something that only root may read.

    Args:
        *paths: The files or directories. There are none for something else, such as a bucket.
    """
    if sys.platform != "win32" and is_root():
        uid = os.geteuid()
        if not any(_is_suspect(path, uid) for path in paths):
            return acting_as(ROOT)
    return nullcontext()


def open_as_caller(path: Path) -> IO[bytes]:
    """Open a file in a directory that another user may control.

    Raises:
        Misconfigured: The caller is root, and the file is a link. Any link is refused, because that
            user could create one after `as_caller` has looked.
        OSError: The file cannot be opened.
    """
    extra_flags = 0
    if sys.platform != "win32" and is_root():
        extra_flags = os.O_NOFOLLOW
    with as_caller(path):
        try:
            return open(path, "rb", opener=lambda name, flags: os.open(name, flags | extra_flags))
        except OSError as error:
            if extra_flags and error.errno == errno.ELOOP:
                raise Misconfigured(
                    f"cannot read {path}: root does not follow links there; replace the link with "
                    "the file, or run the command as the node's user"
                ) from error
            raise


def _is_suspect(path: Path, uid: int) -> bool:
    if any(status.st_uid == uid for status in _stat_along(path)):
        return True
    # A copy of the user's directory may be out of their reach, but still contain their links.
    with acting_as(ROOT):
        return any(
            stat.S_ISLNK(status.st_mode) and status.st_uid != ROOT.uid
            for status in _stat_along(path)
        )
