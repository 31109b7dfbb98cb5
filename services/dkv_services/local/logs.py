"""The log files of the local cluster's processes."""

import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

# A log line begins with the time, the node's name (except the backup agent's), and the level.
_ROUTINE_LINE = re.compile(r"\S+Z (n\d )?info ")


class Logs:
    """Keeps a log file for each process, and shows the lines that report problems.

    The processes write to the files directly, so that a paused terminal cannot block them.

    Args:
        directory: The directory for the files.
        warn: Shows a line.
    """

    def __init__(self, directory: Path, warn: Callable[[str], None]) -> None:
        self.directory = directory
        self._warn = warn
        self._read_offsets: dict[Path, int] = {}

    def open(self, name: str) -> BinaryIO:
        """Open a process's log for appending. Lines from earlier runs are not shown again."""
        self.directory.mkdir(mode=0o700, exist_ok=True)  # Logs name keys and users.
        path = self.directory / f"{name}.log"
        file = path.open("ab")
        self._read_offsets[path] = file.tell()
        return file

    def show_problems(self) -> None:
        """Show new warnings and errors, and output that has no level, such as a traceback."""
        for path in self._read_offsets:
            with suppress(FileNotFoundError):  # The user may delete the logs.
                for line in self._read_new_lines(path):
                    if not _ROUTINE_LINE.match(line):
                        self._warn(line)

    def _read_new_lines(self, path: Path) -> list[str]:
        if path.stat().st_size < self._read_offsets[path]:  # The user has emptied the file.
            self._read_offsets[path] = 0
        with path.open("rb") as file:
            file.seek(self._read_offsets[path])
            lines = [line for line in file.read().splitlines(keepends=True) if line.endswith(b"\n")]
        self._read_offsets[path] += sum(map(len, lines))
        return [line.decode(errors="replace").rstrip() for line in lines]
