"""Anonymous in-memory files, for data that must not be written to disk."""

import os


def create_memory_file(content: bytes) -> int:
    """Create an anonymous file with `content`, and return its descriptor, positioned at 0."""
    if hasattr(os, "memfd_create"):
        fd = os.memfd_create("dkvctl")
    else:  # Portable builds of Python, such as conda's, lack memfd_create.
        fd = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR, 0o600)
    os.fchmod(fd, 0o600)
    with open(fd, "wb", closefd=False) as file:
        file.write(content)
        file.seek(0)
    return fd
