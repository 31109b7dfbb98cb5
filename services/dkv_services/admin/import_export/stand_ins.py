"""Recognises what a checkout has in the place of files that it has not fetched or decrypted.

This needs no git, so it also works in an archive or a copy.
"""

import re
from contextlib import suppress
from pathlib import Path

from dkv._git.command import has_repository
from dkv._host.files import open_untrusted
from dkv._limits import MIB
from dkv_services.admin.import_export.directory_walk import DirectoryListing

_REASON_BY_START = {
    b"version https://git-lfs.github.com/spec/": (
        "is a Git LFS pointer, and not the file itself; run `git lfs pull`"
    ),
    b"\0GITCRYPT\0": "is still encrypted by git-crypt; run `git-crypt unlock`",
    b"/annex/objects/": "is a pointer of git-annex, and not the file itself; run `git annex get`",
}
_SUBMODULE_PATH = re.compile(rb'^[ \t]*path[ \t]*=[ \t]*"?([^"\r\n]+)', re.MULTILINE)


def describe_stand_in(content: bytes) -> str:
    """Return what a file is and how to get the real one, or "" if it is no stand-in."""
    for start, reason in _REASON_BY_START.items():
        if content.startswith(start):
            return reason
    return ""


def is_missing_submodule(listing: DirectoryListing) -> bool:
    """Return whether a directory is empty because its submodule has not been checked out."""
    if listing.files or listing.subdirectories or listing.excluded or {*listing.hidden} - {".git"}:
        return False
    directory = Path(listing.real_path)
    for parent in directory.parents:
        if directory in _list_submodules(parent):
            return True
        if has_repository(parent):
            break
    return False


def _list_submodules(checkout: Path) -> list[Path]:
    with suppress(OSError), open(checkout / ".gitmodules", "rb", opener=_open) as file:
        paths = _SUBMODULE_PATH.findall(file.read(MIB) or b"")
        return [checkout / path.strip().decode(errors="surrogateescape") for path in paths]
    return []


def _open(path: str, _flags: int) -> int:
    return open_untrusted(path)
