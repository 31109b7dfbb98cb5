"""Lets a command that root has started work in a directory that belongs to a service's user.

That user can replace anything in the directory with a link at any moment, so no check makes it safe
for root to write there. The command takes on the user's ids instead. The kernel then limits what a
link can reach, and new files have the right owner from the start.

The ids apply to all threads. For any user other than root, nothing here has an effect.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from dkv._errors import Misconfigured

if sys.platform != "win32":
    import pwd


class Account(NamedTuple):
    """A user of the operating system, and their primary group."""

    name: str
    uid: int
    gid: int


ROOT = Account("root", 0, 0)


def is_root() -> bool:
    """Return whether root has started this process, whichever user it is acting as."""
    return sys.platform != "win32" and os.getuid() == ROOT.uid


def find_owner(path: Path) -> Account:
    """Return the user who controls a path, which need not exist.

    That is the first owner other than root on the way to it, who decides where the rest leads.
    """
    status = next((item for item in _stat_along(path) if item.st_uid != ROOT.uid), None)
    if status is None or sys.platform == "win32":
        return ROOT
    try:
        entry = pwd.getpwuid(status.st_uid)
    except KeyError:  # In a container, a user often has no name.
        return Account(str(status.st_uid), status.st_uid, status.st_gid)
    return Account(entry.pw_name, entry.pw_uid, entry.pw_gid)


def _stat_along(path: Path) -> Iterator[os.stat_result]:
    """Yield the status of each component, from the top, as far as the current user can reach."""
    path = path.absolute()
    for component in (*reversed(path.parents), path):
        try:
            yield component.stat()
        except OSError:
            return


@contextmanager
def acting_as(account: Account) -> Iterator[None]:
    """Access files as `account` during the block. The process must belong to root.

    Raises:
        Misconfigured: The process may not change its user, as in a container without capabilities.
    """
    with ExitStack() as undo:
        if sys.platform != "win32" and os.geteuid() != account.uid:
            previous = (os.geteuid(), os.getegid(), os.getgroups())
            try:
                _set_ids(account.uid, account.gid, [])
            except OSError as error:
                raise Misconfigured(
                    f"cannot switch to the user {account.name}: {error.strerror}; run the command "
                    "as that user"
                ) from error
            undo.callback(_set_ids, *previous)
        yield


def _set_ids(uid: int, gid: int, groups: list[int]) -> None:
    if sys.platform != "win32":
        os.seteuid(ROOT.uid)  # Only root may make the other changes.
        os.setgroups(groups)
        os.setegid(gid)
        os.seteuid(uid)


@contextmanager
def as_caller(path: Path | None) -> Iterator[None]:
    """Within `acting_as`, return to root to open a path that root has named.

    A path that leads through a directory of the current user is opened as that user, because it
    could be a link to something that only root may read.

    Args:
        path: The file or directory, or None for something else, such as a bucket.
    """
    with ExitStack() as stack:
        if sys.platform != "win32" and is_root():
            owners = {status.st_uid for status in _stat_along(path)} if path else set()
            if os.geteuid() not in owners:
                stack.enter_context(acting_as(ROOT))
        yield
