"""Keeps the secrets that dkv writes out of git."""

from contextlib import suppress
from pathlib import Path

GITIGNORE = ".gitignore"


def ignore_directory(directory: Path) -> None:
    """Give a directory a .gitignore that hides all of it, unless it has one. This never fails."""
    with suppress(OSError), open(directory / GITIGNORE, "xb") as file:
        file.write(b"# Created by dkv. This directory holds secrets.\n*\n")
