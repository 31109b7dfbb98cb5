"""Interrupts a simulated disk: by a power cut, or by an error that the disk reports.

A `FaultInjector` can blow before or after any single step of any store. So tests can try a crash between any
two steps.
"""

from collections.abc import Callable
from typing import Any


class PowerLossError(BaseException):
    """The machine has lost its power."""


class DiskError(OSError):
    """Stands for the sqlite3.Error of the real stores."""


class FaultInjector:
    """Counts the steps of a disk, and blows at a chosen one."""

    def __init__(self) -> None:
        self.steps: list[str] = []
        self.crash_at: int | None = None
        self.crash_after = False
        self.fail_next = ""  # the step of this name raises `DiskError`
        self.fail_after_write = False  # it raises, although the disk has executed it

    def step(self, name: str, do: Callable[[], Any]) -> Any:
        number = len(self.steps)
        self.steps.append(name)
        if self.fail_next == name:
            if self.fail_after_write:
                do()
            raise DiskError(f"disk I/O error at {name}")
        if self.crash_at == number and not self.crash_after:
            raise PowerLossError(name)
        done = do()
        if self.crash_at == number:
            raise PowerLossError(name)
        return done
