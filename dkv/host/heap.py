"""The heap of the C library, which holds messages and other large objects."""

import ctypes
from contextlib import suppress

from dkv.limits import KIB, MIB

_M_TRIM_THRESHOLD = -1  # see mallopt(3)
_M_MMAP_THRESHOLD = -3


def keep_large_blocks_off_heap() -> None:
    """Give each large block its own mapping, which returns to the system when it is freed.

    By default glibc soon puts blocks of up to 32 MiB on the heap. With mixed sizes, the gaps
    between them take half as much memory as the blocks.
    """
    with suppress(AttributeError):  # another C library
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, 512 * KIB)
        mallopt(_M_TRIM_THRESHOLD, 8 * MIB)  # otherwise it would now stay at 128 KiB, which is slow


def trim_heap() -> None:
    """Return free memory to the system. glibc would keep it, so attacks would add up."""
    with suppress(AttributeError):  # another C library
        ctypes.CDLL(None).malloc_trim(0)
