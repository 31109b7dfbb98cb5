"""Lets a process that runs for long report an error without importing anything."""

import traceback


def preload_traceback_modules() -> None:
    """Import what Python would import for the first traceback that it formats.

    That import fails if the error is a lack of file descriptors, and the traceback is then lost.
    """
    try:
        raise ValueError
    except ValueError:
        traceback.format_exc()
