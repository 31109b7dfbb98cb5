"""Injects a power loss or an I/O error at a chosen write step of a simulated disk."""

import sqlite3
from collections.abc import Callable
from typing import Any


class PowerLossError(BaseException):
    """The machine has lost power. As a BaseException, it bypasses the node's error handling."""


class DiskError(sqlite3.Error):
    """A simulated error of SQLite, with its result code."""

    def __init__(self, message: str, code: int = sqlite3.SQLITE_IOERR) -> None:
        super().__init__(message)
        self.sqlite_errorcode = code


class FaultInjector:
    """Records the write steps of a disk and fails a chosen step.

    Attributes:
        steps: The names of all steps so far.
        crash_at: The index of the step that raises `PowerLossError`.
        crash_after: Whether that step takes effect before the power is lost.
        fail_next: Steps with this name raise `DiskError`.
        fail_after_write: Whether such a step takes effect despite the error.
    """

    def __init__(self) -> None:
        self.steps: list[str] = []
        self.crash_at: int | None = None
        self.crash_after = False
        self.fail_next = ""
        self.fail_after_write = False

    def step(self, name: str, write: Callable[[], Any]) -> Any:
        index = len(self.steps)
        self.steps.append(name)
        if self.fail_next == name:
            if self.fail_after_write:
                write()
            raise DiskError(f"disk I/O error at {name}")
        if self.crash_at == index and not self.crash_after:
            raise PowerLossError(name)
        result = write()
        if self.crash_at == index:
            raise PowerLossError(name)
        return result
