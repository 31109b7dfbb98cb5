"""A progress bar on standard error.

If standard error is not a terminal, no bar is shown and `rich` is not imported.
"""

import sys
from types import TracebackType

lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn

from dkv._text.escaping import printable
from dkv_cli.output import print_note


class ProgressBar:
    """A context manager that shows a progress bar, and erases it on exit.

    Args:
        is_enabled: Whether to show the bar on a terminal.
    """

    def __init__(self, is_enabled: bool = True) -> None:
        self.is_shown = is_enabled and sys.stderr.isatty()
        self._progress: Progress | None = None

    def __enter__(self) -> ProgressBar:
        if self.is_shown:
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
        self.hide()

    def hide(self) -> None:
        """Erase the bar, and ignore further updates."""
        if self._progress is not None:
            self._progress.stop()
            self._progress = None

    def show(self, message: str, done: float = 0, total: float | None = None) -> None:
        """Update the label and the progress. `total` is None if the amount of work is unknown."""
        if self._progress is not None:
            self._progress.update(self._task, description=message, completed=done, total=total)

    def note(self, message: str) -> None:
        """Print a permanent line above the bar."""
        if self._progress is None:
            print_note(printable(message))
        else:
            self._progress.console.print(
                printable(message), markup=False, highlight=False, soft_wrap=True
            )
