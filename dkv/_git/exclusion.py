"""Keeps the secrets that dkv writes out of git, without editing a file that git tracks.

A directory of dkv's own ignores itself with a .gitignore. A file among the user's is listed in the
repository's `info/exclude`, which is never committed. Nothing here fails: if git cannot be told,
a warning says so.
"""

import os
import re
from contextlib import suppress
from pathlib import Path
lazy import logging

from dkv._git.command import Git, find_checkout
from dkv._text.escaping import printable

GITIGNORE = ".gitignore"
_IGNORE_ALL = b"# Created by dkv. This directory holds secrets.\n*\n"
_NO_FOLLOW = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)


def ignore_directory(directory: Path) -> None:
    """Hide a directory that holds only dkv's files from git, wherever it is moved later."""
    with suppress(OSError):
        try:
            with open(directory / GITIGNORE, "xb") as file:
                file.write(_IGNORE_ALL)
        except FileExistsError:
            with open(directory / GITIGNORE, "rb", opener=_open_without_link) as existing:
                if b"*" in existing.read(4096).splitlines():
                    return
        else:
            return
    # The .gitignore is the user's, perhaps to keep the empty directory in the repository.
    exclude_secret(directory)


def exclude_secret(path: str | Path) -> None:
    """List a file or directory in its repository's `info/exclude`, and say so.

    This does nothing outside a repository, or if git ignores the path already. It need not exist.
    """
    directory, name = os.path.split(os.path.realpath(path))
    if not (git := find_checkout(directory)):
        return
    try:
        if git.ignores(name):
            return
        prefix = git.run("rev-parse", "--show-prefix")
        exclude_file = _add_pattern(git, b"/" + _escape(prefix + os.fsencode(name)))
        if git.ignores(name):
            _report(f"note: {path} is secret, so it is now listed in {exclude_file}")
            return
        reason = "git tracks it already, or a .gitignore includes it"
    except OSError as error:
        reason = f"{error.filename}: {error.strerror}" if error.filename else str(error)
    _report(f"warning: {path} is secret, but cannot be kept out of git: {reason}")


def exclude_temporary_file(path: str, pattern: bytes) -> None:
    """Hide a file that a killed process would leave behind, with a pattern for all of its kind."""
    directory, name = os.path.split(os.path.realpath(path))
    with suppress(OSError):  # `exclude_secret` reports the problem for the finished file.
        if (git := find_checkout(directory)) and not git.ignores(name):
            _add_pattern(git, pattern)


def exclude_matching(directory: Path, *patterns: str) -> None:
    """Like `exclude_secret`, for a directory's present and future entries that match a pattern."""
    path = os.path.realpath(directory)
    if not (git := find_checkout(path)):
        return
    try:
        prefix = b"/" + _escape(git.run("rev-parse", "--show-prefix"))
        exclude_files = {
            _add_pattern(git, prefix + pattern.encode())
            for pattern in patterns
            if not git.ignores(pattern)
        }
    except OSError as error:
        _report(f"warning: dkv's files in {path} cannot be kept out of git: {error}")
        return
    for file in exclude_files:
        _report(f"note: dkv's files in {path} are secret, so they are now listed in {file}")


def _escape(path: bytes) -> bytes:
    """Return the pattern for one path. A pattern cannot contain a line break."""
    return re.sub(rb"[\r\n]", b"?", re.sub(rb"([\\*?\[]| $)", rb"\\\1", path))


def _add_pattern(git: Git, pattern: bytes) -> str:
    """Append a pattern to the repository's `info/exclude`, and return the path of that file."""
    relative = git.run("rev-parse", "--git-path", "info/exclude")
    path = os.path.normpath(os.path.join(git.directory, os.fsdecode(relative)))
    os.makedirs(os.path.dirname(path), exist_ok=True)
    # A link might lead to a file that git tracks.
    with open(path, "a+b", opener=_open_without_link) as file:
        file.seek(0)
        content = file.read()
        if pattern not in content.splitlines():
            file.write((b"" if content[-1:] in (b"", b"\n") else b"\n") + pattern + b"\n")
    return path


def _open_without_link(path: str, flags: int) -> int:
    return os.open(path, flags | _NO_FOLLOW, 0o666)


def _report(message: str) -> None:
    # A program without log handlers, such as dkvctl, prints the bare message on standard error.
    logging.getLogger(__name__).warning("%s", printable(message))
