"""The C library's random number generator, from which libzmq draws its routing ids."""

import ctypes
import os


def seed_c_random() -> None:
    """Seed rand(3), which otherwise returns the same sequence in every process."""
    ctypes.CDLL(None).srand(int.from_bytes(os.urandom(4), "big"))
