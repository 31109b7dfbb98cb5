"""The Windows counterparts of file modes, flock(2), clocks and streams. Import it only there."""

import ctypes
import errno
import io
import msvcrt
import os
import sys
import time
from ctypes import wintypes
from typing import Any

assert sys.platform == "win32"  # On other platforms, mypy skips the rest of this module.

_GENERIC_READ_WRITE = 0xC000_0000
_SHARE_READ = 1
_CREATE_NEW = 1
_OPEN_ALWAYS = 4
_INVALID_HANDLE = wintypes.HANDLE(-1).value
_ERROR_SHARING_VIOLATION = 32
_SDDL_REVISION = 1
# Full access for the owner, the system and administrators, and nothing inherited from the
# directory. Python gives the same permissions to a directory with mode 0o700.
_PRIVATE_SDDL = "D:P(A;;FA;;;OW)(A;;FA;;;SY)(A;;FA;;;BA)"
_RETRY_DELAY_S = 0.05
_REPLACE_RETRIES = 20

_kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
_kernel32.CreateFileW.restype = wintypes.HANDLE
_advapi32 = ctypes.WinDLL("advapi32", use_last_error=True)
_counts_per_second = wintypes.LARGE_INTEGER()
_kernel32.QueryPerformanceFrequency(ctypes.byref(_counts_per_second))


def read_performance_counter_us() -> int:
    """Return microseconds of QueryPerformanceCounter, since an arbitrary start."""
    count = wintypes.LARGE_INTEGER()
    _kernel32.QueryPerformanceCounter(ctypes.byref(count))
    return count.value * 1_000_000 // _counts_per_second.value


class _SecurityAttributes(ctypes.Structure):
    _fields_ = (
        ("length", wintypes.DWORD),
        ("descriptor", wintypes.LPVOID),
        ("inherit_handle", wintypes.BOOL),
    )


def create_file(path: str, *, private: bool) -> int:
    """Create a file that nobody can change or delete while the returned descriptor is open.

    Args:
        path: The file, which must not exist.
        private: Whether to deny access to other users, whatever the directory allows.

    Raises:
        OSError: The file cannot be created.
    """
    descriptor = wintypes.LPVOID()
    if private and not _advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW(
        _PRIVATE_SDDL, _SDDL_REVISION, ctypes.byref(descriptor), None
    ):
        raise ctypes.WinError(ctypes.get_last_error())
    try:
        attributes = _SecurityAttributes(ctypes.sizeof(_SecurityAttributes), descriptor, False)
        return _open_as_only_writer(path, _CREATE_NEW, ctypes.byref(attributes))
    finally:
        _kernel32.LocalFree(descriptor)


def open_lock_file(path: str) -> int:
    """Open or create a file as soon as no other process has it open for writing."""
    while True:
        try:
            return _open_as_only_writer(path, _OPEN_ALWAYS, None)
        except OSError as error:
            if error.winerror != _ERROR_SHARING_VIOLATION:
                raise
        time.sleep(_RETRY_DELAY_S)


def _open_as_only_writer(path: str, disposition: int, attributes: object) -> int:
    access = wintypes.DWORD(_GENERIC_READ_WRITE)
    handle = _kernel32.CreateFileW(path, access, _SHARE_READ, attributes, disposition, 0, None)
    if handle == _INVALID_HANDLE:
        raise ctypes.WinError(ctypes.get_last_error())
    return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)


def move_file(source: str, target: str, *, replace: bool) -> None:
    """Rename a file. Retry briefly while a reader or a virus scanner has either file open.

    Raises:
        FileExistsError: The target exists, and `replace` is false.
        OSError: The file cannot be renamed.
    """
    move = os.replace if replace else os.rename
    for _ in range(_REPLACE_RETRIES):
        try:
            move(source, target)
            return
        except PermissionError:
            time.sleep(_RETRY_DELAY_S)
    move(source, target)


class RedirectedStream(io.FileIO):
    """A standard stream that is a file or a pipe, and behaves as it would on POSIX."""

    def isatty(self) -> bool:
        """Return False. Windows would report the device NUL as a terminal."""
        return False

    def write(self, data: Any, /) -> int:
        """Write bytes. Raise `BrokenPipeError` instead of EINVAL if the reader has exited."""
        try:
            return super().write(data)
        except OSError as error:
            if error.errno == errno.EINVAL:
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None
            raise


def reopen_redirected_streams() -> None:
    """Use UTF-8 and LF for the standard streams that are not the console.

    The defaults are CRLF and a legacy code page, which cannot represent most keys.
    """
    for name in ("stdin", "stdout", "stderr"):
        stream = getattr(sys, name)
        # The console has a class of its own. Under `python -u`, the buffer is the raw stream.
        if isinstance(getattr(stream.buffer, "raw", stream.buffer), io.FileIO):
            raw = RedirectedStream(os.dup(stream.fileno()), stream.mode)
            buffer = io.BufferedReader(raw) if name == "stdin" else io.BufferedWriter(raw)
            text = io.TextIOWrapper(buffer, "utf-8", newline="\n", line_buffering=name == "stderr")
            setattr(sys, name, text)
