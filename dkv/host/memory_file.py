"""Anonymous in-memory files, for data that must not be written to disk."""

import os


def create_memory_file(content: bytes) -> int:
    """Return the descriptor of a nameless file that never reaches a disk, at its beginning."""
    if hasattr(os, "memfd_create"):
        handle = os.memfd_create("dkvctl")
    else:  # portable builds of Python, such as conda's, lack it
        handle = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
    os.fchmod(handle, 0o600)
    with open(handle, "wb", closefd=False) as file:
        file.write(content)
        file.seek(0)
    return handle
