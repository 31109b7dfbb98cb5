"""Builds recorder.c, runs the storage workload under it, and parses the trace of system calls."""

import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from tests.support.external.c_compiler import find_c_compiler

# A trace record starts with its kind, file offset, name length and content length.
_HEADER = struct.Struct("<cqII")
_PROJECT = Path(__file__).parents[3]
_EXIT_FATAL_ERROR = 3
_EXIT_KILLED = 137


class EventKind(StrEnum):
    """The type of a traced call, as encoded by recorder.c."""

    CREATE = "C"
    WRITE = "W"
    TRUNCATE = "T"
    SYNC = "S"
    SYNC_DIRECTORY = "F"
    UNLINK = "U"
    RENAME = "R"
    FAILED_SYNC = "E"
    FAILED_WRITE = "H"


class Event(NamedTuple):
    """A traced call on the file `name`. For a rename, `content` is the new name."""

    kind: EventKind
    name: str
    offset: int
    content: bytes


def build_recorder(directory: Path) -> Path:
    command = find_c_compiler()
    assert command is not None
    library = directory / "recorder.so"
    source = Path(__file__).with_name("recorder.c")
    subprocess.run([command, "-O1", "-shared", "-fPIC", "-o", library, source], check=True)
    return library


class Recording:
    """The whole history of a data directory: several runs in one trace."""

    def __init__(self, recorder: Path, scratch: Path, seed: int) -> None:
        self.directory = scratch / "recorded"
        self.directory.mkdir(parents=True)
        self._trace = scratch / "trace"
        self._recorder = recorder
        self._seed = seed
        self._runs = 0

    def run(self, mode: str = "concurrent", **faults: int) -> bool:
        """Run the workload once more, and return whether it shut down cleanly.

        Args:
            mode: One of the modes described in `tests.support.storage_workload.workload`.
            **faults: `fail_sync`, `fail_write` or `kill_sync`, as described in recorder.c.
        """
        self._runs += 1
        args = (str(self.directory), str(self._seed), str(self._runs), mode)
        result = subprocess.run(
            [sys.executable, "-m", "tests.support.storage_workload.workload", *args],
            env={
                **os.environ,
                "LD_PRELOAD": str(self._recorder),
                "DKV_RECORD_DIRECTORY": str(self.directory),
                "DKV_RECORD_TRACE": str(self._trace),
                **{f"DKV_{fault.upper()}": str(number) for fault, number in faults.items()},
            },
            cwd=_PROJECT,
            capture_output=True,
            text=True,
            check=False,
        )
        message = f"seed {self._seed}, run {self._runs}: {result.returncode} {result.stderr}"
        assert result.returncode in (0, _EXIT_FATAL_ERROR, _EXIT_KILLED), message
        return result.returncode == 0

    def events(self) -> list[Event]:
        return list(_parse_trace(self._trace.read_bytes()))


def _parse_trace(trace: bytes) -> Iterator[Event]:
    position = 0
    while position < len(trace):
        kind, offset, name_bytes, content_bytes = _HEADER.unpack_from(trace, position)
        position += _HEADER.size
        name = trace[position : position + name_bytes].decode()
        position += name_bytes
        content = trace[position : position + content_bytes]
        yield Event(EventKind(kind.decode()), name, offset, content)
        position += content_bytes
