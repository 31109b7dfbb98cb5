"""Lets a test plant files as another user, in a directory such as /tmp."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.host.privileges import privileges

STRANGER = 54321
REFUSAL = f"belongs to the user {STRANGER}"


@contextmanager
def shared_directory(path: Path, mode: int = 0o1777) -> Iterator[None]:
    """Create a directory that everyone can write to. The block runs with root's privileges."""
    path.mkdir()
    path.chmod(mode)
    with privileges():
        try:
            give_away(path)
        except OSError:
            pytest.skip("needs root, to create another user's files")
        os.chown(path, 0, 0)
        try:
            yield
        finally:  # Without privileges, pytest could not delete the stranger's files.
            for file in path.parent.rglob("*"):
                os.lchown(file, 0, 0)


def give_away(*paths: str | Path) -> None:
    """Make files, directories or links look as if the stranger had created them."""
    for path in paths:
        os.lchown(path, STRANGER, STRANGER)
