"""Read a directory tree as keys and values: a file's relative path and its content.

Symbolic links are never followed out of the directory.
"""

import os
import stat
from collections.abc import Iterator
from pathlib import Path

from dkv._host.files import open_untrusted
from dkv_services.admin.import_export.export_format import KeyValue, SizeLimits, SkippedItem
from dkv_services.formatting.text import escape

_MAX_DISPLAYED_PATH_CHARS = 200


def read_directory(
    directory: Path, prefix: bytes, limits: SizeLimits
) -> Iterator[KeyValue | SkippedItem]:
    """Lazily read all files below a directory, sorted by name within each directory.

    Args:
        directory: The root of the tree.
        prefix: Prepended to every key.
        limits: Larger keys and values are skipped.
    """
    root = os.path.realpath(directory)
    listing_errors: list[OSError] = []
    for parent, subdirectories, files in os.walk(root, onerror=listing_errors.append):
        subdirectories.sort()
        # os.walk does not enter links to directories. Include them, so that they are reported.
        links = [name for name in subdirectories if os.path.islink(os.path.join(parent, name))]
        for name in sorted(files + links):
            yield _read_file(root, os.path.join(parent, name), prefix, limits)
    for error in listing_errors:
        yield _skip(
            os.path.relpath(error.filename, root), f"cannot read directory: {error.strerror}"
        )


def _read_file(root: str, path: str, prefix: bytes, limits: SizeLimits) -> KeyValue | SkippedItem:
    relative_path = os.path.relpath(path, root)
    key = prefix + os.fsencode(relative_path).replace(os.fsencode(os.sep), b"/")
    real_path = os.path.realpath(path)
    if not Path(real_path).is_relative_to(root):
        return _skip(relative_path, "symlink points outside the directory being imported")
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


def _skip(relative_path: str, reason: str) -> SkippedItem:
    name = escape(os.fsencode(relative_path))
    if len(name) > _MAX_DISPLAYED_PATH_CHARS:
        name = f"{name[: _MAX_DISPLAYED_PATH_CHARS - 3]}..."
    return SkippedItem(name, reason)
