"""Fixtures for the tests of a CA directory."""

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.certificates.ca_directory import CaFixture


@pytest.fixture
def certs(tmp_path: Path) -> Iterator[CaFixture]:
    """Use tmpfs if possible, because these tests call fsync hundreds of times."""
    tmpfs = Path("/dev/shm")
    with TemporaryDirectory(dir=tmpfs if tmpfs.is_dir() else tmp_path) as directory:
        yield CaFixture(Path(directory) / "certs")
