"""Tuning for glibc's malloc, which allocates messages and other large objects."""

import ctypes
from contextlib import suppress

from dkv._limits import MIB

_M_TRIM_THRESHOLD = -1  # see mallopt(3)
_M_MMAP_THRESHOLD = -3


def configure_heap(*, large_block_bytes: int) -> None:
    """Reuse the memory of small blocks, and return each large block to the system when freed.

    By default glibc soon puts blocks of up to 32 MiB on the heap. With mixed sizes, heap
    fragmentation then adds about 50 % to the memory that the blocks need. It also shrinks the heap
    so eagerly that each large response pays for new page faults.

    Args:
        large_block_bytes: A block of at least this size gets its own mapping.
    """
    with suppress(AttributeError):  # The C library is not glibc.
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(_M_MMAP_THRESHOLD, large_block_bytes)
        # Setting one threshold also stops glibc from raising the trim threshold automatically. At
        # its default of 128 KiB, the heap would constantly shrink and grow again, which is slow.
        mallopt(_M_TRIM_THRESHOLD, 8 * MIB)


def trim_heap() -> None:
    """Return free memory to the system, so that successive load spikes do not accumulate."""
    with suppress(AttributeError):  # The C library is not glibc.
        ctypes.CDLL(None).malloc_trim(0)
