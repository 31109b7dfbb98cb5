"""The interface through which imports and exports report their progress."""

from typing import Protocol


class ProgressReporter(Protocol):
    """Displays the progress of a long task.

    Attributes:
        is_shown: Whether progress is visible. If not, the task need not compute a total.
    """

    is_shown: bool

    def show(self, message: str, done: float, total: float | None) -> None:
        """Update the label and the progress. `total` is None if the amount of work is unknown."""

    def note(self, message: str) -> None:
        """Display a warning."""
