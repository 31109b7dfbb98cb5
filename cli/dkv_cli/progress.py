"""A progress bar on standard error, if that is a terminal.

In a pipe or a log nothing is shown, and the drawing library is not loaded.
"""

import sys
from types import TracebackType
from typing import TYPE_CHECKING

from dkv.host.text import printable
from dkv_cli.output import print_note

if TYPE_CHECKING:
    from rich.progress import Progress


class ProgressBar:
    """A progress bar as a context. It disappears when the context ends."""

    def __init__(self) -> None:
        self.is_shown = sys.stderr.isatty()
        self._progress: Progress | None = None

    def __enter__(self) -> "ProgressBar":
        if self.is_shown:
            from rich.console import Console
            from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn

            columns = (TextColumn("{task.description}"), BarColumn(), TaskProgressColumn())
            self._progress = Progress(*columns, console=Console(stderr=True), transient=True)
            self._task = self._progress.add_task("", total=None)
            self._progress.start()
        return self

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        if self._progress is not None:
            self._progress.stop()

    def show(self, message: str, done: float = 0, total: float | None = None) -> None:
        """Show `message` beside a bar of `done` out of `total` parts; None if that is unknown."""
        if self._progress is not None:
            self._progress.update(self._task, description=message, completed=done, total=total)

    def note(self, message: str) -> None:
        """Print a line that stays."""
        if self._progress is None:
            print_note(printable(message))
        else:
            self._progress.console.print(
                printable(message), markup=False, highlight=False, soft_wrap=True
            )
