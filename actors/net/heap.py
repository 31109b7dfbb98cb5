"""The heap of the C library, which holds messages and other large objects."""

import ctypes
from contextlib import suppress


def trim_heap() -> None:
    """Return free memory to the system. glibc would keep it, so attacks would add up."""
    with suppress(AttributeError):  # another C library
        ctypes.CDLL(None).malloc_trim(0)
