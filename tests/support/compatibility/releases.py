"""Where each release keeps its golden files, and whether they may still be recorded again."""

from pathlib import Path

import pytest

from dkv import __version__

RELEASES = Path(__file__).parents[2] / "storage" / "golden"
# The directory of the version in this source tree. Patch releases share it.
CURRENT = RELEASES / ".".join(__version__.split(".")[:2])


def is_released(directory: Path) -> bool:
    return (directory / "released").exists()


def samples(name: str) -> pytest.MarkDecorator:
    """Run a test with each release's file of this name, as its argument `sample`."""
    files = sorted(RELEASES.glob(f"*/{name}"))
    assert files
    return pytest.mark.parametrize("sample", files, ids=[file.parent.name for file in files])
