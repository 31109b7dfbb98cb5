"""Passes data that must not be written to disk to another process."""

import os
from contextlib import suppress
from threading import Thread


def create_memory_file(content: bytes) -> int:
    """Return a descriptor from which `content` can be read.

    It is an anonymous file if possible. macOS and portable builds of Python get a pipe.
    """
    fd: int
    if hasattr(os, "memfd_create"):
        fd = os.memfd_create("dkvctl")
        os.chmod(fd, 0o600)
        with open(fd, "wb", closefd=False) as file:
            file.write(content)
            file.seek(0)
    else:
        fd, writer = os.pipe()
        Thread(target=_fill_pipe, args=(writer, content), daemon=True).start()
    return fd


def _fill_pipe(fd: int, content: bytes) -> None:
    with suppress(BrokenPipeError), open(fd, "wb") as pipe:  # The reader need not read everything.
        pipe.write(content)
