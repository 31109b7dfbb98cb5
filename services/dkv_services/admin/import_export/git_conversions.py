"""Gives a file the content that it would have in a clean checkout, once it is committed.

git converts files on their way to the disk. What the repository's .gitattributes ask for is the
same in every clone, and is kept. What one machine adds, such as `core.autocrlf`, is undone.
No filter is run, so a file that one has changed is taken as it is.

A file is unusable if its clean content cannot be known:

- It has changed, but is marked `skip-worktree` or `assume-unchanged`.
- It is a symlink that was checked out as a plain file.
- It is as git stores it, and its filter has "crypt" in its name and is not set up.
- Its `working-tree-encoding` depends on the machine.
- It has a filter or an encoding, and its line ends depend on the machine.
"""

import os
import re
from collections.abc import Iterable
from functools import cached_property
from typing import NamedTuple
lazy from tempfile import TemporaryDirectory

from dkv._git.command import Git
from dkv_services.admin.import_export.git_index import GitIndex, IndexEntry, advise, split

_ENCODING = "working-tree-encoding"
_EXPANDED_ID = re.compile(rb"\$Id:[^$\n]*\$")
_SIZE_ON_DISK = re.compile(rb"([^\0]*)\0(?:  .*\n)*?  size: (\d+).*\n?")
_LINE_ENDS = re.compile(r"i/(\S*) +w/(\S*) +attr/(\S*)[^\t]*\t(.*)", re.DOTALL)
_WITH_CRLF = ("crlf", "mixed")

Attributes = dict[str, str]


class UnusableFileError(Exception):
    """A file differs from a clean checkout's in a way that cannot be undone."""


class _LineEnds(NamedTuple):
    """A line of `git ls-files --eol`."""

    in_index: str = ""
    on_disk: str = ""
    attribute: str = ""


class Conversions:
    """Converts the files of one index. It asks git for details only when a file needs them."""

    def __init__(self, index: GitIndex) -> None:
        self._index = index

    def restore(self, path: str, content: bytes) -> bytes:
        """Return the content that a tracked or new file would have in a clean checkout.

        Raises:
            UnusableFileError: That is not known.
            OSError: git has failed.
        """
        entry = self._index.entries.get(path)
        attributes = self._attributes.get(path, {})
        if entry and entry.is_link:
            self._check_link(entry, content)
        if "filter" in attributes:
            self._check_decrypted(entry, attributes["filter"], content)
        if _ENCODING in attributes or self._is_filtered(entry, attributes, content):
            self._check_encoding(path, attributes)
            self._check_line_ends(path, attributes, content)
            self.check_flag(path, content)
            return content
        stored = self._to_index(path, entry, attributes, content)
        self.check_flag(path, stored)
        if attributes.get("eol") == "crlf" or "ident" in attributes:
            return self._to_disk(path, stored)
        return stored

    def check_flag(self, path: str, stored: bytes) -> None:
        """Raise `UnusableFileError` for a change that `git status` has been told not to show."""
        entry = self._index.entries.get(path)
        if entry and entry.flag and not entry.has(stored):
            command = advise(self._index.git, f"update-index --no-{entry.flag}", path)
            raise UnusableFileError(
                f"differs from git's version, but is marked {entry.flag}; run {command}, and "
                "review the change"
            )

    def _check_link(self, entry: IndexEntry, content: bytes) -> None:
        if entry.has(content) or not self._index.is_enabled("core.symlinks", "true"):
            raise UnusableFileError(
                "is a symlink that git has checked out as a plain file; clone the repository with "
                "`git clone -c core.symlinks=true URL`"
            )

    def _check_decrypted(self, entry: IndexEntry | None, name: str, content: bytes) -> None:
        # Most other filters, such as those that tidy a file, are optional.
        if "crypt" in name and content and entry and entry.has(content):
            commands = {f"filter.{name.lower()}.{kind}" for kind in ("smudge", "process")}
            if commands.isdisjoint(self._index.settings):
                raise UnusableFileError(
                    "is still encrypted, because its filter is not set up; unlock the checkout"
                )

    def _is_filtered(
        self, entry: IndexEntry | None, attributes: Attributes, content: bytes
    ) -> bool:
        """Return whether a filter may have changed more than a file's line ends."""
        if "filter" not in attributes:
            return False
        return not (entry and entry.has(content.replace(b"\r\n", b"\n")))

    def _check_encoding(self, path: str, attributes: Attributes) -> None:
        encoding = attributes.get(_ENCODING)
        if encoding and encoding != self._shared_attributes.get(path, {}).get(_ENCODING):
            raise UnusableFileError(
                f"has a {_ENCODING} only on this machine; set it in .gitattributes"
            )

    def _check_line_ends(self, path: str, attributes: Attributes, content: bytes) -> None:
        """Refuse line ends that git may have converted before it filtered or encoded the file."""
        if b"\r\n" not in content.replace(b"\0", b"") or attributes.get("text") == "unset":
            return
        is_text = "text" in attributes or "eol" in attributes or self._has_autocrlf()
        if not is_text or self._line_ends.get(path, _LineEnds()).in_index != "lf":
            return
        if self._shared_attributes.get(path, {}).get("eol") != "crlf":
            raise UnusableFileError(
                "has a filter or an encoding, and line ends that may differ between checkouts; "
                "give it -text or eol=crlf in .gitattributes, and check it out again"
            )

    def _to_index(
        self, path: str, entry: IndexEntry | None, attributes: Attributes, content: bytes
    ) -> bytes:
        stored = _EXPANDED_ID.sub(b"$Id$", content) if "ident" in attributes else content
        if b"\r\n" not in stored or (entry and entry.has(stored)):
            return stored
        normalized = stored.replace(b"\r\n", b"\n")
        # The settings may have changed since git wrote the file, as between Windows and WSL.
        if entry and entry.has(normalized) and self._sizes_on_disk.get(path) == len(content):
            return normalized
        return normalized if self._would_normalize(path) else stored

    def _would_normalize(self, path: str) -> bool:
        ends = self._line_ends.get(path, _LineEnds())
        if ends.attribute == "text=auto" or (not ends.attribute and self._has_autocrlf()):
            return ends.on_disk in _WITH_CRLF and ends.in_index not in _WITH_CRLF
        return ends.attribute == "text"

    def _to_disk(self, path: str, stored: bytes) -> bytes:
        shared = self._shared_attributes.get(path, {})
        content = stored
        if "ident" in shared:
            content = content.replace(b"$Id$", f"$Id: {self._index.identify(stored)} $".encode())
        if shared.get("eol") != "crlf" or shared.get("text") == "unset":
            return content
        if shared.get("text") == "auto" and (
            b"\r" in stored or self._line_ends.get(path, _LineEnds()).on_disk == "-text"
        ):
            return content
        return content.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")

    def _has_autocrlf(self) -> bool:
        setting = "core.autocrlf"
        return self._index.is_enabled(setting) or self._index.settings.get(setting) == "input"

    @cached_property
    def _attributes(self) -> dict[str, Attributes]:
        index = self._index
        # A partial clone may lack the attributes of the folders that are not checked out.
        tracked = [
            path
            for path, entry in index.entries.items()
            if not entry.flag or os.path.lexists(os.path.join(index.git.directory, path))
        ]
        return _read_attributes(index.git, [*tracked, *index.new_paths])

    @cached_property
    def _shared_attributes(self) -> dict[str, Attributes]:
        """Those from .gitattributes alone. Only another repository leaves out `info/attributes`."""
        git = self._index.git
        top = os.fsdecode(git.run("rev-parse", "--show-toplevel"))
        with TemporaryDirectory() as empty:
            Git(empty).run("init", "--bare", "--template=")
            variables = {"GIT_DIR": empty, "GIT_WORK_TREE": top, "GIT_ATTR_NOSYSTEM": "1"}
            options = ("-c", f"core.attributesFile={os.devnull}")
            return _read_attributes(Git(git.directory, variables), self._attributes, *options)

    @cached_property
    def _sizes_on_disk(self) -> dict[str, int]:
        """The size that each file had when git last wrote or added it."""
        records = _SIZE_ON_DISK.findall(self._index.git.run("ls-files", "-z", "--debug"))
        return {os.fsdecode(path): int(size) for path, size in records}

    @cached_property
    def _line_ends(self) -> dict[str, _LineEnds]:
        options = ("-z", "--eol", "--cached", "--others", "--exclude-standard")
        matches = map(_LINE_ENDS.match, split(self._index.git.run("ls-files", *options)))
        return {match[4]: _LineEnds(*match.group(1, 2, 3)) for match in matches if match}


def _read_attributes(git: Git, paths: Iterable[str], *options: str) -> dict[str, Attributes]:
    """Return the attributes that convert a file, for the paths that have any."""
    stdin = os.fsencode("".join(f"{path}\0" for path in paths))
    fields = split(git.run(*options, "check-attr", "-z", "--stdin", "--all", stdin=stdin))
    attributes: dict[str, Attributes] = {}
    for path, name, value in zip(fields[::3], fields[1::3], fields[2::3], strict=True):
        if name == "text" or (name in ("eol", "ident", "filter", _ENCODING) and value != "unset"):
            attributes.setdefault(path, {})[name] = value
    return attributes
