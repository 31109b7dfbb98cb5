"""The file `rotation` in the CA's directory: the latest step, followed by `begun` or `done`."""

from pathlib import Path
from typing import NamedTuple

from dkv._security.errors import CertificateError
from dkv._security.files import read_file
from dkv_services.certs.planted_files import has_own_file
from dkv_services.certs.writing import replace_file

STEPS = ("start", "clients", "nodes", "finish")
PROGRESS_FILE = "rotation"


class RotationProgress(NamedTuple):
    """How far the latest rotation has come. A new directory counts as finished.

    Attributes:
        step: The last of `STEPS` that has begun.
        is_done: Whether that step has written all its files.
    """

    step: str = "finish"
    is_done: bool = True

    @property
    def next_step(self) -> str:
        """The step to run now."""
        return STEPS[(STEPS.index(self.step) + 1) % len(STEPS)] if self.is_done else self.step

    def has_reached(self, step: str) -> bool:
        """Return whether `step` has at least begun."""
        return STEPS.index(self.step) >= STEPS.index(step)


def read_progress(directory: Path) -> RotationProgress:
    """Return the progress that is recorded in a CA's directory.

    Raises:
        CertificateError: The file is malformed.
    """
    path = directory / PROGRESS_FILE
    if not has_own_file(path):
        return RotationProgress()
    step, _, state = read_file(path).decode().strip().partition(" ")
    if step not in STEPS or state not in ("begun", "done"):
        raise CertificateError(
            f'{path} is corrupt; write the last step that you ran into it, as in "clients begun", '
            "and run that step again"
        )
    return RotationProgress(step, state == "done")


def write_progress(directory: Path, progress: RotationProgress) -> None:
    """Record the progress. The caller must hold the directory's lock."""
    state = "done" if progress.is_done else "begun"
    replace_file(directory / PROGRESS_FILE, f"{progress.step} {state}\n".encode(), 0o644)
