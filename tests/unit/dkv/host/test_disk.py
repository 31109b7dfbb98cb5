"""The fallbacks for file systems that lack macOS's calls, and the errors that must not use them."""

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from dkv._host.disk import allocate, sync_file

fcntl = pytest.importorskip("fcntl")


@pytest.fixture
def control(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replaces fcntl(2) with one that supports nothing."""
    control = Mock(side_effect=OSError(errno.ENOTSUP, "not supported"))
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    return control


def test_only_an_unsupported_full_sync_falls_back_to_fsync(
    control: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", synced.append)
    sync_file(7)
    control.side_effect = OSError(errno.EIO, "I/O error")
    with pytest.raises(OSError, match="I/O error"):
        sync_file(8)
    assert synced == [7]


@pytest.mark.usefixtures("control")
def test_zeros_are_written_if_space_cannot_be_preallocated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    with (tmp_path / "reserve").open("wb") as file:
        allocate(file.fileno(), 1_500_000)
    assert (tmp_path / "reserve").read_bytes() == bytes(1_500_000)
