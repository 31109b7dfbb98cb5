"""Read a directory tree as keys and values: a file's relative path and its content.

A key's history and backups outlive its deletion, so files with a private key are skipped. Hidden
entries, whose names start with a dot, are left out by default: they often hold secrets too, as
`.git/config` and `.env` do. Symbolic links are never followed out of the directory, and by default
not to a hidden entry either, unless its name starts with two dots.
"""

import os
import stat
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dkv._host.files import open_untrusted
from dkv_services.admin.import_export.private_keys import holds_private_key
from dkv_services.admin.import_export.source_items import (
    KeyMapping,
    KeyValue,
    SizeLimits,
    SkippedItem,
    SourceError,
    skip_too_large,
)
from dkv_services.formatting.text import escape

_MAX_DISPLAYED_PATH_CHARS = 200
_MAX_HIDDEN_NAMES = 5
# Links to directories that contain such links multiply the paths, exponentially in their depth.
_MAX_PATHS_PER_LINK = 1_000
_PRIVATE_KEY_REASON = "file holds a private key; to store it anyway, use `dkvctl put KEY --file`"


class HiddenEntries(NamedTuple):
    """The hidden files and directories that a walk has left out.

    Attributes:
        total: Their number. A directory counts as one, because it is not entered.
        first_names: The relative paths of the first few, escaped for display.
    """

    total: int = 0
    first_names: tuple[str, ...] = ()


class WalkEntry(NamedTuple):
    """A file, directory or link that a walk has reached.

    Attributes:
        relative_path: The way from the root, which may lead through links.
        path: Its name, appended to the real path of its directory.
        parents: The real paths of the directories on the way.
    """

    relative_path: str
    path: str
    parents: tuple[str, ...]


class DirectoryWalk:
    """Lazily yields the files below a directory, and what it cannot enter. Iterate over it once.

    Each directory's files are sorted by name, and come before its subdirectories. The iteration
    raises `SourceError` if links to directories multiply the paths beyond a limit.

    Args:
        directory: The root of the tree, which may itself be hidden.
        include_hidden: Also yield hidden files, enter hidden directories, and follow links to both.

    Attributes:
        hidden: The entries that have been left out so far.
    """

    def __init__(self, directory: Path, *, include_hidden: bool) -> None:
        self.hidden = HiddenEntries()
        self._root = os.path.realpath(directory)
        self._include_hidden = include_hidden
        self._path_count_by_link: Counter[str] = Counter()

    def __iter__(self) -> Iterator[WalkEntry | SkippedItem]:
        pending = [WalkEntry("", self._root, ())]
        while pending:
            directory = pending.pop()
            real_path = self.resolve(directory)
            if isinstance(real_path, SkippedItem):
                yield real_path
                continue
            try:
                files, subdirectories = self._list(directory, real_path)
            except OSError as error:
                yield _skip(directory, f"cannot read directory: {error.strerror}")
                continue
            yield from files
            pending += reversed(subdirectories)

    def resolve(self, entry: WalkEntry) -> str | SkippedItem:
        """Return an entry's real path, or why it is a link that must not be followed."""
        real_path = os.path.realpath(entry.path)
        if real_path != entry.path and (reason := self._why_not_follow(entry, Path(real_path))):
            return _skip(entry, reason)
        return real_path

    def _why_not_follow(self, link: WalkEntry, target: Path) -> str:
        if not target.is_relative_to(self._root):
            return "symlink points outside the directory being imported"
        try:
            # Without `strict`, `realpath` may give up at a loop, as in `loop/../other-link/file`.
            # Its result then still contains links, which can lead anywhere.
            os.path.realpath(link.path, strict=True)
        except OSError as error:
            return f"cannot resolve symlink: {error.strerror}"
        # Every key of a mounted ConfigMap links into a directory whose name starts with two dots.
        names = [name for name in target.relative_to(self._root).parts if not name.startswith("..")]
        if any(map(self._leaves_out, names)):
            return "symlink points to a hidden path, which only --hidden imports"
        if any(Path(parent).is_relative_to(target) for parent in link.parents):
            return "symlink points to a directory that contains it"
        return ""

    def _list(
        self, directory: WalkEntry, real_path: str
    ) -> tuple[list[WalkEntry], list[WalkEntry]]:
        """Return the files and the subdirectories. A link counts as what it points to."""
        if real_path != directory.path:
            self._count_link(directory)
        parents = (*directory.parents, real_path)
        files: list[WalkEntry] = []
        subdirectories: list[WalkEntry] = []
        for name in sorted(os.listdir(real_path)):
            relative_path = os.path.join(directory.relative_path, name)
            entry = WalkEntry(relative_path, os.path.join(real_path, name), parents)
            if self._leaves_out(name):
                self._record_hidden(entry)
            else:  # What cannot be examined counts as a file, whose reader reports the error.
                (subdirectories if os.path.isdir(entry.path) else files).append(entry)
        return files, subdirectories

    def _count_link(self, link: WalkEntry) -> None:
        self._path_count_by_link[link.path] += 1
        if self._path_count_by_link[link.path] > _MAX_PATHS_PER_LINK:
            raise SourceError(
                f"the symlink {_display(os.path.relpath(link.path, self._root))} is reached in "
                f"more than {_MAX_PATHS_PER_LINK:,} ways through other symlinks; remove some"
            )

    def _leaves_out(self, name: str) -> bool:
        return name.startswith(".") and not self._include_hidden

    def _record_hidden(self, entry: WalkEntry) -> None:
        total, names = self.hidden
        if len(names) < _MAX_HIDDEN_NAMES:
            names += (_display(entry.relative_path),)
        self.hidden = HiddenEntries(total + 1, names)


def read_directory(
    directory: Path, mapping: KeyMapping, limits: SizeLimits, *, include_hidden: bool = False
) -> Iterator[KeyValue | SkippedItem]:
    """Lazily read the files below a directory.

    Args:
        directory: The root of the tree.
        mapping: Turns a relative path into its key.
        limits: Larger keys and values are skipped.
        include_hidden: Also read hidden files, those in hidden directories, and links to either.

    Yields:
        One item for each of a `DirectoryWalk`.

    Raises:
        SourceError: Links to directories multiply the paths beyond a limit.
    """
    walk = DirectoryWalk(directory, include_hidden=include_hidden)
    for entry in walk:
        item = _read_file(walk, entry, mapping, limits) if isinstance(entry, WalkEntry) else entry
        # Each file has to be dealt with by its name, so none is merely counted.
        yield item._replace(group="") if isinstance(item, SkippedItem) else item


def _read_file(
    walk: DirectoryWalk, entry: WalkEntry, mapping: KeyMapping, limits: SizeLimits
) -> KeyValue | SkippedItem:
    real_path = walk.resolve(entry)
    if isinstance(real_path, SkippedItem):
        return real_path
    try:
        fd = open_untrusted(real_path)
        with open(fd, "rb") as file:
            file_stat = os.fstat(fd)
            if not stat.S_ISREG(file_stat.st_mode):
                return _skip(entry, "not a regular file")
            value = file.read(limits.value_bytes + 1)
    except OSError as error:
        return _skip(entry, f"cannot read file: {error.strerror}")
    name = _display(entry.relative_path)
    if len(value) > limits.value_bytes:
        return skip_too_large(name, "value", max(file_stat.st_size, len(value)), limits.value_bytes)
    if holds_private_key(value):
        return SkippedItem(name, _PRIVATE_KEY_REASON)
    key = os.fsencode(entry.relative_path.replace(os.sep, "/"))
    return mapping.place(name, key, value, limits)


def _skip(entry: WalkEntry, reason: str) -> SkippedItem:
    return SkippedItem(_display(entry.relative_path or os.curdir), reason)


def _display(relative_path: str) -> str:
    name = escape(os.fsencode(relative_path))
    if len(name) > _MAX_DISPLAYED_PATH_CHARS:
        return f"{name[: _MAX_DISPLAYED_PATH_CHARS - 3]}..."
    return name
