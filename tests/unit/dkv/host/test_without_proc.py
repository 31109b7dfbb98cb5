"""A sandbox that denies access to /proc gets the same fallbacks as a system without it."""

import os
import subprocess
from unittest.mock import Mock

import pytest

from dkv._host import group_signals, original_environment, process_tree

pytestmark = [pytest.mark.ci, pytest.mark.skipif(not os.path.exists("/bin/ps"), reason="needs ps")]
DENIED = Mock(side_effect=PermissionError)


def test_descendants_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_tree, "adopt_orphans", lambda: False)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, monkeypatch.context() as patch:
        patch.setattr(os, "listdir", DENIED)
        assert child.pid in process_tree.ProcessTree().scan()


def test_environment_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(original_environment, "open", DENIED, raising=False)
    monkeypatch.setenv("COLOUR", "red")
    assert original_environment.read_original_environment()[b"COLOUR"] == b"red"


def test_signal_detector_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_signals, "open", DENIED, raising=False)
    assert group_signals.GroupSignalDetector().stop() == set()
