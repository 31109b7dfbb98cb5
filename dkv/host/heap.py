"""Tuning for glibc's malloc, which allocates messages and other large objects."""

import ctypes
from contextlib import suppress

from dkv.limits import KIB, MIB

_M_TRIM_THRESHOLD = -1  # see mallopt(3)
_M_MMAP_THRESHOLD = -3


def keep_large_blocks_off_heap() -> None:
    """Give each large block its own mapping, which returns to the system when it is freed.

    By default glibc soon puts blocks of up to 32 MiB on the heap. With mixed sizes, heap
    fragmentation then adds about 50 % to the memory that the blocks need.
    """
    with suppress(AttributeError):  # The C library is not glibc.
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, 512 * KIB)
        # Setting one threshold also stops glibc from raising the trim threshold automatically. At
        # its default of 128 KiB, the heap would constantly shrink and grow again, which is slow.
        mallopt(_M_TRIM_THRESHOLD, 8 * MIB)


def trim_heap() -> None:
    """Return free memory to the system, so that successive load spikes do not accumulate."""
    with suppress(AttributeError):  # The C library is not glibc.
        ctypes.CDLL(None).malloc_trim(0)
