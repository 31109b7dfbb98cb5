"""Recognises what git leaves in a checkout in the place of files that it has not fetched."""

import os
import re
from contextlib import suppress
from pathlib import Path

from dkv._host.files import open_untrusted
from dkv._limits import MIB
from dkv_services.admin.import_export.directory_walk import DirectoryListing

_LFS_POINTER = re.compile(rb"version https://git-lfs\.github\.com/spec/v1\r?\n")
_SUBMODULE_PATH = re.compile(rb'^[ \t]*path[ \t]*=[ \t]*"?([^"\r\n]+)', re.MULTILINE)


def is_bookkeeping(name: str) -> bool:
    """Return whether a hidden name belongs to git or to a mounted ConfigMap, and not to a user."""
    return name.startswith((".git", "..")) or name == ".keep"


def is_lfs_pointer(content: bytes) -> bool:
    """Return whether a file stands in for one that Git LFS stores."""
    return bool(_LFS_POINTER.match(content))


def is_missing_submodule(listing: DirectoryListing) -> bool:
    """Return whether a directory is empty because its submodule has not been checked out."""
    if listing.files or listing.subdirectories or listing.excluded or {*listing.hidden} - {".git"}:
        return False
    directory = Path(listing.real_path)
    for parent in directory.parents:
        if directory in _list_submodules(parent):
            return True
        if os.path.lexists(parent / ".git"):
            break
    return False


def _list_submodules(checkout: Path) -> list[Path]:
    # git may not be installed where the checkout is deployed, and an archive has no repository.
    with suppress(OSError), open(checkout / ".gitmodules", "rb", opener=_open) as file:
        paths = _SUBMODULE_PATH.findall(file.read(MIB) or b"")
        return [checkout / path.strip().decode(errors="surrogateescape") for path in paths]
    return []


def _open(path: str, _flags: int) -> int:
    return open_untrusted(path)
