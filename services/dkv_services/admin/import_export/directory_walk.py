"""List a directory tree, and decide which of its symbolic links may be followed.

Hidden entries, whose names start with a dot, are left out by default: they often hold secrets, as
`.git/config` and `.env` do. Symbolic links are never followed out of the directory, and by default
not to a hidden entry either, unless its name starts with two dots.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from dkv._host.files import is_link
from dkv._text.escaping import escape
from dkv_services.admin.import_export.source_items import SkippedItem, SourceError

HIDDEN_TARGET_REASON = "symlink points to a hidden path"
_MAX_DISPLAYED_PATH_CHARS = 200
# Links to directories that contain such links multiply the paths, exponentially in their depth.
_MAX_PATHS_PER_LINK = 1_000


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


class DirectoryListing(NamedTuple):
    """The sorted names in one directory. A link counts as what it points to.

    Attributes:
        relative_path: The way from the root, with a final separator. For the root, it is "".
        parents: The real paths of the directories on the way, ending with this one.
        files: Also has what cannot be examined, because the reader will report the error.
        subdirectories: Those that the walk will try to enter.
        hidden: The entries that are left out because they are hidden.
        excluded: The entries that are left out at the caller's request.
    """

    relative_path: str
    parents: tuple[str, ...]
    files: list[str]
    subdirectories: list[str]
    hidden: list[str]
    excluded: list[str]

    @property
    def real_path(self) -> str:
        """The directory's path, without links."""
        return self.parents[-1]

    def entry(self, name: str) -> WalkEntry:
        """Return the entry with this name."""
        path = os.path.join(self.real_path, name)
        return WalkEntry(self.relative_path + name, path, self.parents)


class DirectoryWalk:
    """Lazily yields the listings of a tree, and what it cannot enter.

    Each directory comes before its subdirectories, which the caller may remove from its listing.
    The iteration raises `SourceError` if links to directories multiply the paths beyond a limit.

    Args:
        directory: The root of the tree, which may itself be hidden.
        include_hidden: Also list hidden files, enter hidden directories, and follow links to both.
        is_excluded: Tells which entries to leave out. It gets the result of `path_to_key`, for a
            directory with a final slash.

    Attributes:
        root: The real path of the directory.
    """

    def __init__(
        self,
        directory: Path,
        *,
        include_hidden: bool = False,
        is_excluded: Callable[[bytes], bool] | None = None,
    ) -> None:
        self.root = os.path.realpath(directory)
        self._include_hidden = include_hidden
        self._is_excluded = is_excluded
        self._path_count_by_link: Counter[str] = Counter()

    def __iter__(self) -> Iterator[DirectoryListing | SkippedItem]:
        self._path_count_by_link.clear()
        pending = [WalkEntry("", self.root, ())]
        while pending:
            directory = pending.pop()
            real_path = self.resolve(directory) if is_link(directory.path) else directory.path
            if isinstance(real_path, SkippedItem):
                yield real_path
                continue
            try:
                listing = self._list(directory, real_path)
            except OSError as error:
                yield skip_path(directory.relative_path, f"cannot read directory: {error.strerror}")
                continue
            yield listing
            pending += map(listing.entry, reversed(listing.subdirectories))

    def resolve(self, entry: WalkEntry) -> str | SkippedItem:
        """Return an entry's real path, or why it is a link that must not be followed."""
        real_path = os.path.realpath(entry.path)
        if real_path != entry.path and (reason := self._why_not_follow(entry, Path(real_path))):
            return skip_path(entry.relative_path, reason)
        return real_path

    def leaves_out(self, relative_path: str) -> bool:
        """Return whether a path is hidden or excluded. That of a directory ends in a slash."""
        key = path_to_key(relative_path)
        is_excluded = self._is_excluded is not None and self._is_excluded(key)
        return is_excluded or any(map(self._is_hidden, os.fsdecode(key).split("/")))

    def _why_not_follow(self, link: WalkEntry, target: Path) -> str:
        if not target.is_relative_to(self.root):
            return "symlink points outside the directory"
        try:
            # Without `strict`, `realpath` may give up at a loop, as in `loop/../other-link/file`.
            # Its result then still contains links, which can lead anywhere.
            os.path.realpath(link.path, strict=True)
        except OSError as error:
            return f"cannot resolve symlink: {error.strerror}"
        # Every key of a mounted ConfigMap links into a directory whose name starts with two dots.
        names = [name for name in target.relative_to(self.root).parts if not name.startswith("..")]
        if any(map(self._is_hidden, names)):
            return HIDDEN_TARGET_REASON
        if any(Path(parent).is_relative_to(target) for parent in link.parents):
            return "symlink points to a directory that contains it"
        return ""

    def _list(self, directory: WalkEntry, real_path: str) -> DirectoryListing:
        if real_path != directory.path:
            self._count_link(directory)
        folder = os.path.join(directory.relative_path, "")
        listing = DirectoryListing(folder, (*directory.parents, real_path), [], [], [], [])
        with os.scandir(real_path) as entries:
            for entry in entries:
                self._choose_list(listing, entry).append(entry.name)
        for names in (listing.files, listing.subdirectories, listing.hidden):
            names.sort()
        return listing

    def _choose_list(self, listing: DirectoryListing, entry: os.DirEntry[str]) -> list[str]:
        if self._is_hidden(entry.name):
            return listing.hidden
        try:
            is_directory = entry.is_dir()
        except OSError:
            is_directory = False
        if self._is_excluded:
            key = path_to_key(listing.relative_path + entry.name)
            if self._is_excluded(key + b"/" if is_directory else key):
                return listing.excluded
        return listing.subdirectories if is_directory else listing.files

    def _count_link(self, link: WalkEntry) -> None:
        self._path_count_by_link[link.path] += 1
        if self._path_count_by_link[link.path] > _MAX_PATHS_PER_LINK:
            raise SourceError(
                f"the symlink {display_path(os.path.relpath(link.path, self.root))} is reached in "
                f"more than {_MAX_PATHS_PER_LINK:,} ways through other symlinks; remove some"
            )

    def _is_hidden(self, name: str) -> bool:
        return name.startswith(".") and not self._include_hidden


def path_to_key(relative_path: str) -> bytes:
    """Return the key that a path stands for, before any prefix is added."""
    return os.fsencode(relative_path.replace(os.sep, "/"))


def skip_path(relative_path: str, reason: str, group: str = "") -> SkippedItem:
    """Return the item for a file or directory that cannot be used."""
    return SkippedItem(display_path(relative_path or os.curdir), reason, group)


def display_path(relative_path: str) -> str:
    """Escape and truncate a path for a message."""
    name = escape(os.fsencode(relative_path))
    if len(name) > _MAX_DISPLAYED_PATH_CHARS:
        return f"{name[: _MAX_DISPLAYED_PATH_CHARS - 3]}..."
    return name
