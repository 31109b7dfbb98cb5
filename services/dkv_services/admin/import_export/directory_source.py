"""Read a directory tree as keys and values: a file's relative path and its content.

Hidden entries, whose names start with a dot, are left out by default. They often hold secrets, as
`.git/config` and `.env` do, and a key's history and backups outlive its deletion. Symbolic links
are never followed out of the directory, and by default not to a hidden entry either, unless its
name starts with two dots.
"""

import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dkv._host.files import open_untrusted
from dkv_services.admin.import_export.export_format import KeyValue, SizeLimits, SkippedItem
from dkv_services.formatting.text import escape

_MAX_DISPLAYED_PATH_CHARS = 200
_MAX_HIDDEN_NAMES = 5


class HiddenEntries(NamedTuple):
    """The hidden files and directories that a walk has left out.

    Attributes:
        total: Their number. A directory counts as one, because it is not entered.
        first_names: The relative paths of the first few, escaped for display.
    """

    total: int = 0
    first_names: tuple[str, ...] = ()


class DirectoryWalk:
    """Lazily yields the paths of the files and links below a directory. Iterate over it once.

    The paths are sorted by name within each directory.

    Args:
        directory: The root of the tree, which may itself be hidden.
        include_hidden: Also yield hidden files, and enter hidden directories.

    Attributes:
        root: The directory's real path, with which every yielded path starts.
        hidden: The entries that have been left out so far.
        listing_errors: One error for each directory so far that could not be listed.
    """

    def __init__(self, directory: Path, *, include_hidden: bool) -> None:
        self.root = os.path.realpath(directory)
        self.hidden = HiddenEntries()
        self.listing_errors: list[OSError] = []
        self._include_hidden = include_hidden

    def __iter__(self) -> Iterator[str]:
        for parent, subdirectories, files in os.walk(self.root, onerror=self.listing_errors.append):
            left_out = set(filter(self._leaves_out, subdirectories + files))
            for name in sorted(left_out):
                self._record_hidden(os.path.join(parent, name))
            subdirectories[:] = sorted(set(subdirectories) - left_out)
            # os.walk does not enter links to directories. Include them, so that they are reported.
            links = [name for name in subdirectories if os.path.islink(os.path.join(parent, name))]
            for name in sorted({*files, *links} - left_out):
                yield os.path.join(parent, name)

    def _leaves_out(self, name: str) -> bool:
        return name.startswith(".") and not self._include_hidden

    def _record_hidden(self, path: str) -> None:
        total, names = self.hidden
        if len(names) < _MAX_HIDDEN_NAMES:
            names += (_display(os.path.relpath(path, self.root)),)
        self.hidden = HiddenEntries(total + 1, names)


def read_directory(
    directory: Path, prefix: bytes, limits: SizeLimits, *, include_hidden: bool = False
) -> Iterator[KeyValue | SkippedItem]:
    """Lazily read the files below a directory.

    Args:
        directory: The root of the tree.
        prefix: Prepended to every key.
        limits: Larger keys and values are skipped.
        include_hidden: Also read hidden files, those in hidden directories, and links to either.

    Yields:
        One item for each path of a `DirectoryWalk`, and then one for each of its listing errors.
    """
    walk = DirectoryWalk(directory, include_hidden=include_hidden)
    for path in walk:
        yield _read_file(walk.root, path, prefix, limits, include_hidden)
    for error in walk.listing_errors:
        yield _skip(
            os.path.relpath(error.filename, walk.root), f"cannot read directory: {error.strerror}"
        )


def _read_file(
    root: str, path: str, prefix: bytes, limits: SizeLimits, include_hidden: bool
) -> KeyValue | SkippedItem:
    relative_path = os.path.relpath(path, root)
    key = prefix + os.fsencode(relative_path).replace(os.fsencode(os.sep), b"/")
    real_path = os.path.realpath(path)
    if real_path != path and (reason := _why_not_follow(root, path, real_path, include_hidden)):
        return _skip(relative_path, reason)
    if len(key) > limits.key_bytes:
        return _skip(
            relative_path, f"key is too large ({len(key)} bytes; the limit is {limits.key_bytes})"
        )
    try:
        fd = open_untrusted(real_path)
        with open(fd, "rb") as file:
            file_stat = os.fstat(fd)
            if not stat.S_ISREG(file_stat.st_mode):
                return _skip(relative_path, "not a regular file")
            value = file.read(limits.value_bytes + 1)
    except OSError as error:
        return _skip(relative_path, f"cannot read file: {error.strerror}")
    if len(value) > limits.value_bytes:
        size = max(file_stat.st_size, len(value))
        return _skip(
            relative_path, f"value is too large ({size} bytes; the limit is {limits.value_bytes})"
        )
    return KeyValue(key, value)


def _why_not_follow(root: str, link: str, real_path: str, include_hidden: bool) -> str:
    """Return why a link is skipped, or "" if the file at its real path may be read."""
    target = Path(real_path)
    if not target.is_relative_to(root):
        return "symlink points outside the directory being imported"
    try:
        # Without `strict`, `realpath` may give up at a loop, as in `loop/../other-link/file`. Its
        # result then still contains links, which can lead anywhere.
        os.path.realpath(link, strict=True)
    except OSError as error:
        return f"cannot resolve symlink: {error.strerror}"
    if os.path.isdir(target):
        return "symlink points to a directory"
    # Every key of a mounted ConfigMap is a link into a directory whose name starts with two dots.
    names = [name for name in target.relative_to(root).parts if not name.startswith("..")]
    if not include_hidden and any(name.startswith(".") for name in names):
        return "symlink points to a hidden path, which only --hidden imports"
    return ""


def _skip(relative_path: str, reason: str) -> SkippedItem:
    return SkippedItem(_display(relative_path), reason)


def _display(relative_path: str) -> str:
    name = escape(os.fsencode(relative_path))
    if len(name) > _MAX_DISPLAYED_PATH_CHARS:
        return f"{name[: _MAX_DISPLAYED_PATH_CHARS - 3]}..."
    return name
