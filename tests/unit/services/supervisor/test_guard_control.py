"""The deadline that the guard receives, and the cleanup if the guard cannot start."""

import math
import os
import sys

import pytest

from dkv_services.supervisor import guard_control
from dkv_services.supervisor.guard_control import GuardedCommand


def test_pause_between_the_readings_makes_the_deadline_early(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    expires_at = 110.0
    readings = iter([100.0, 107.0])
    monkeypatch.setattr(guard_control, "lease_clock", lambda: next(readings))
    command = GuardedCommand.__new__(GuardedCommand)  # This starts no process.
    command._get_remaining_s = lambda: expires_at - next(readings)
    assert command._deadline() == expires_at - 7


def test_guard_that_cannot_start_leaks_no_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/missing/python")
    before = set(os.listdir("/dev/fd"))
    with pytest.raises(FileNotFoundError):
        GuardedCommand(["true"], {}, lambda: math.inf, grace_s=1)
    assert len(os.listdir("/dev/fd")) <= len(before)
