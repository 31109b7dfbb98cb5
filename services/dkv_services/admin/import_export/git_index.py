"""What git says about the files below one directory of a checkout.

Paths are relative to that directory, with "/" as their separator. That of a folder ends in one,
except for the directory itself, which is "". Whatever asks git raises `OSError` if git fails.
"""

import glob
import hashlib
import os
import unicodedata
from collections.abc import Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from dkv._git.command import Git
from dkv._text.advice import quote_argument

_SHA1_CHARS = 40
_TRUE = ("true", "yes", "on", "1")


class IndexEntry(NamedTuple):
    """A file, link or submodule in the index, with the fields of `git ls-files -v --stage`."""

    tag: str
    mode: str
    object_id: str
    stage: str

    @property
    def is_link(self) -> bool:
        """Whether it is a symbolic link."""
        return self.mode == "120000"

    @property
    def is_submodule(self) -> bool:
        """Whether it is a submodule, whose commit is `object_id`."""
        return self.mode == "160000"

    @property
    def is_unmerged(self) -> bool:
        """Whether it has a conflict that has not been resolved."""
        return self.stage != "0"

    @property
    def flag(self) -> str:
        """The flag that keeps git from noticing a change on the disk, or ""."""
        if self.tag in "Ss":
            return "skip-worktree"
        return "assume-unchanged" if self.tag.islower() else ""

    def has(self, content: bytes) -> bool:
        """Return whether the index has exactly this content."""
        algorithm = "sha1" if len(self.object_id) == _SHA1_CHARS else "sha256"
        return _hash_blob(content, algorithm) == self.object_id


class GitIndex:
    """The tracked and the new files. git ignores any other that is on the disk.

    Attributes:
        git: Runs git in the directory.
        entries: The tracked files, by their paths.
        new_paths: The untracked files that are not ignored. A nested repository is one folder.
    """

    def __init__(self, git: Git) -> None:
        self.git = git
        self.entries = read_entries(git)
        self.new_paths = set(split(git.run("ls-files", "-z", "--others", "--exclude-standard")))
        self._tracked_names = _group_by_folder(self.entries)
        self._new_names = _group_by_folder(self.new_paths)

    def lists(self, path: str) -> bool:
        """Return whether a file is tracked or new."""
        if path in self.entries or path in self.new_paths:
            return True
        # On macOS, git reports names in their composed form.
        return unicodedata.normalize("NFC", path) in self.new_paths

    def lists_files_in(self, folder: str) -> bool:
        """Return whether any file below a folder is tracked or new."""
        return folder in self._tracked_names or any(
            form in self._new_names for form in (folder, unicodedata.normalize("NFC", folder))
        )

    def tracked_names(self, folder: str) -> set[str]:
        """Return the names of a folder's tracked files and folders."""
        return self._tracked_names.get(folder, set())

    def tracked_paths(self, path: str) -> Iterator[str]:
        """Yield the path of a file, or those of all tracked files below a folder."""
        pending = [path]
        while pending:
            path = pending.pop()
            if path.endswith("/"):
                pending += (path + name for name in sorted(self._tracked_names[path], reverse=True))
            else:
                yield path

    def is_wholly_ignored(self) -> bool:
        """Return whether the directory is ignored, or all in it but a file such as .gitkeep."""
        names = self.tracked_names("") | self._new_names.get("", set())
        return all(name.startswith(".") for name in names) and self.git.ignores("any-name")

    def identify(self, content: bytes) -> str:
        """Return the id that this repository gives to a file's content."""
        return _hash_blob(content, self.settings.get("extensions.objectformat", "sha1"))

    @cached_property
    def settings(self) -> dict[str, str]:
        """The configuration, in lower case."""
        output = self.git.run("config", "-z", "--list").lower()
        pairs = (setting.partition("\n") for setting in split(output))
        return {name: value if separator else "true" for name, separator, value in pairs}

    def is_enabled(self, setting: str, default: str = "false") -> bool:
        """Return a Boolean setting, whose name must be in lower case."""
        return self.settings.get(setting, default) in _TRUE


def read_entries(git: Git, *paths: str) -> dict[str, IndexEntry]:
    """Return the entries of the index below the directory, or only those below some paths."""
    output = git.run("--literal-pathspecs", "ls-files", "-z", "-v", "--stage", "--", *paths)
    records = (record.partition("\t") for record in split(output))
    return {path: IndexEntry(*fields.split()) for fields, _tab, path in records}


def split(output: bytes) -> list[str]:
    """Return the fields of git's output with -z."""
    return os.fsdecode(output).split("\0")[:-1]


def advise(git: Git, command: str, path: str = "") -> str:
    """Return a command of git for a message. It works in any directory."""
    words = ["git", "-C", quote_argument(Path(git.directory), "DIRECTORY")]
    if glob.escape(path) != path:
        words.append("--literal-pathspecs")
    words.append(command)
    if path:
        words.append(quote_argument(f"./{path}", "FILE"))
    return f"`{' '.join(words)}`"


def _hash_blob(content: bytes, algorithm: str) -> str:
    blob = b"blob %d\0%b" % (len(content), content)
    return hashlib.new(algorithm, blob, usedforsecurity=False).hexdigest()


def _group_by_folder(paths: Iterable[str]) -> dict[str, set[str]]:
    """Return the names in each folder. A subfolder's ends in a slash."""
    names: dict[str, set[str]] = {}
    for path in paths:
        while path:
            start = path.rfind("/", 0, -1) + 1
            folder = path[:start]
            is_known = folder in names
            names.setdefault(folder, set()).add(path[start:])
            path = "" if is_known else folder
    return names
