"""Passes data that must not be written to disk to another process."""

import os
from contextlib import suppress
from threading import Thread


def create_memory_file(content: bytes) -> int:
    """Return a descriptor from which `content` can be read.

    It is an anonymous file if possible. macOS, portable builds of Python and sandboxes that forbid
    such files get a pipe.
    """
    fd = _create_anonymous_file()
    if fd is None:
        fd, writer = os.pipe()
        Thread(target=_fill_pipe, args=(writer, content), daemon=True).start()
    else:
        with open(fd, "wb", closefd=False) as file:
            file.write(content)
            file.seek(0)
    return fd


def _create_anonymous_file() -> int | None:
    fd: int | None = None
    if hasattr(os, "memfd_create"):
        try:
            fd = os.memfd_create("dkvctl")
            os.chmod(fd, 0o600)
        except OSError:
            if fd is not None:
                os.close(fd)
            return None
    return fd


def _fill_pipe(fd: int, content: bytes) -> None:
    with suppress(BrokenPipeError), open(fd, "wb") as pipe:  # The reader need not read everything.
        pipe.write(content)
