"""Hides Linux from this Python process, and imitates the macOS calls that dkv uses.

The kernel, C libraries and other programs remain Linux's. So does `sys.platform`, because libraries
would otherwise load extensions that only exist on macOS.

If the file `syncs.log` exists in the virtual environment, it records how each file was synced.
"""

import _signal
import _socket
import _sqlite3
import ctypes
import errno
import fcntl
import os
import re
import resource
import select
import struct
import sys
import time
from contextlib import suppress
from functools import cache, partial
from typing import Any

_MISSING_ATTRIBUTES = {
    os: "fdatasync posix_fallocate posix_fadvise memfd_create pipe2 waitid pidfd_open eventfd "
    "sched_getaffinity sched_setaffinity splice copy_file_range getrandom getresuid unshare "
    "getxattr setxattr listxattr O_TMPFILE O_DIRECT O_PATH O_NOATIME",
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
    select: "epoll POLLRDHUP",
    fcntl: "F_SETPIPE_SZ F_GETPIPE_SZ F_SETLEASE F_GETLEASE F_SETSIG",
    resource: "prlimit RUSAGE_THREAD",
    _signal: "sigtimedwait sigwaitinfo pidfd_send_signal SIGPWR SIGRTMIN SIGRTMAX",
    _socket: "TCP_INFO TCP_DEFER_ACCEPT TCP_USER_TIMEOUT TCP_KEEPIDLE TCP_QUICKACK TCP_CORK "
    "SO_PEERCRED SOCK_NONBLOCK SOCK_CLOEXEC MSG_MORE",
}
_MISSING_C_FUNCTIONS = ("prctl", "capset", "mallopt", "malloc_trim", "clock_getcpuclockid")
_MISSING_PATHS = re.compile(r"/(proc|sys|dev/shm|dev/full)(/|$)")
_INVALID_UTF8 = re.compile("[\udc80-\udcff]")
_F_PREALLOCATE = 42
_F_FULLFSYNC = 51
_TCP_CONNECTION_INFO = 0x106
_DEFAULT_OPEN_FILES = 256
_OPEN_MAX = 10_240
_SYNC_LOG = f"{sys.prefix}/syncs.log"


@cache  # Python may process a .pth file twice.
def install() -> None:
    """Start the simulation. It lasts until the process exits."""
    _imitate_syncs()
    _imitate_tcp_counters()
    _imitate_open_file_limit()
    _hide_paths_from_stat()
    for module, names in _MISSING_ATTRIBUTES.items():
        for name in names.split():
            vars(module).pop(name, None)
    os.process_cpu_count = os.cpu_count  # Linux's version needs sched_getaffinity.
    os.__all__[:] = [name for name in os.__all__ if hasattr(os, name)]
    sys.addaudithook(_audit)


def _fail(code: int, *path: object) -> None:
    raise OSError(code, os.strerror(code), *path)


def _check_path(path: object, *, creates: bool = False) -> None:
    if isinstance(path, str | bytes | os.PathLike):
        if _MISSING_PATHS.match(os.fsdecode(path)):
            _fail(errno.ENOENT, path)
        if creates and _INVALID_UTF8.search(os.fsdecode(path)):
            _fail(errno.EILSEQ, path)


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event == "open":
        _check_path(args[0], creates=bool(args[2] & os.O_CREAT))
    elif event in ("os.listdir", "os.scandir", "os.mkdir"):
        _check_path(args[0], creates=event == "os.mkdir")
    elif event == "ctypes.dlsym" and args[1] in _MISSING_C_FUNCTIONS:
        raise AttributeError(args[1])
    elif event == "socket.bind" and re.match(r"127\.(?!0\.0\.1$)", str(args[1][0])):
        _fail(errno.EADDRNOTAVAIL)
    elif event == "subprocess.Popen" and args[0] == sys.executable and "-S" in args[1]:
        args[1].remove("-S")  # With this option, Python would not load the simulation.


def _hide_paths_from_stat() -> None:
    real_stat = os.stat

    def stat(path: Any, **options: Any) -> os.stat_result:
        _check_path(path)
        return real_stat(path, **options)

    os.stat = stat
    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        functions.add(stat)


def _record_sync(method: str, path: object) -> None:
    if os.path.exists(_SYNC_LOG):
        with open(_SYNC_LOG, "a") as log:
            log.write(f"{method} {path}\n")


class _RecordingConnection(_sqlite3.Connection):
    """Records whether SQLite was told to use F_FULLFSYNC. Its system calls are out of reach."""

    def close(self) -> None:
        with suppress(_sqlite3.Error):
            [(is_full,)] = self.execute("PRAGMA fullfsync")
            _number, _name, path = self.execute("PRAGMA database_list").fetchall()[0]
            _record_sync("fullfsync=ON" if is_full else "fsync", path)
        super().close()


def _imitate_syncs() -> None:
    real_fsync = os.fsync
    real_fcntl = fcntl.fcntl
    real_fallocate = os.posix_fallocate

    def sync(method: str, fd: int) -> None:
        real_fsync(fd)
        _record_sync(method, os.readlink(f"/proc/self/fd/{fd}"))

    def control(fd: Any, command: int, argument: Any = 0) -> Any:
        if command == _F_FULLFSYNC:
            return sync("F_FULLFSYNC", fd)
        if command == _F_PREALLOCATE:
            offset, length = struct.unpack("8xqq8x", argument)
            return real_fallocate(fd, offset, length)
        return real_fcntl(fd, command, argument)

    os.fsync = partial(sync, "fsync")
    vars(fcntl).update(fcntl=control, F_FULLFSYNC=_F_FULLFSYNC)
    if os.path.exists(_SYNC_LOG):
        vars(_sqlite3).update(connect=partial(_sqlite3.connect, factory=_RecordingConnection))


def _imitate_tcp_counters() -> None:
    real_getsockopt = ctypes.PyDLL(None).getsockopt
    linux_option = _socket.TCP_INFO

    def getsockopt(fd: int, level: int, option: int, output: Any, _size: object) -> int:
        assert option == _TCP_CONNECTION_INFO
        info = ctypes.create_string_buffer(136)
        size = ctypes.c_uint32(len(info))
        result: int = real_getsockopt(fd, level, linux_option, info, ctypes.byref(size))
        # Move the bytes sent and received from their offsets on Linux to those on macOS.
        converted = struct.pack("64xQ16xQ", *struct.unpack("120xQQ", info))
        ctypes.memmove(output, converted, len(converted))
        return result

    vars(_socket).update(TCP_CONNECTION_INFO=_TCP_CONNECTION_INFO)
    ctypes.PyDLL.getsockopt = staticmethod(getsockopt)


def _imitate_open_file_limit() -> None:
    """Start with a low soft limit, and an infinite hard limit that cannot be reached."""
    real_get = resource.getrlimit
    real_set = resource.setrlimit
    soft, hard = real_get(resource.RLIMIT_NOFILE)
    if hard < _OPEN_MAX:  # A test has set a limit of its own.
        return

    def get_limit(kind: int) -> tuple[int, int]:
        limits = real_get(kind)
        is_default = kind == resource.RLIMIT_NOFILE and limits[1] == hard
        return (limits[0], resource.RLIM_INFINITY) if is_default else limits

    def set_limit(kind: int, limits: tuple[int, int]) -> None:
        if kind == resource.RLIMIT_NOFILE and limits[1] == resource.RLIM_INFINITY:
            if not 0 <= limits[0] <= _OPEN_MAX:
                raise ValueError("current limit exceeds maximum limit")
            limits = (limits[0], hard)
        real_set(kind, limits)

    real_set(resource.RLIMIT_NOFILE, (min(soft, _DEFAULT_OPEN_FILES), hard))
    resource.getrlimit = get_limit
    resource.setrlimit = set_limit
