"""Takes root's capabilities from the tests, and from every program that they start.

Users run nodes without capabilities. With them, a node could rely on a system call that fails for
users, and no test would notice. A test that mounts or makes a namespace uses `privileges`.

Linux keeps capabilities per thread. New threads and processes inherit them; see capabilities(7).
"""

import ctypes
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# Put this before a command that must be started with privileges, such as one in `ip netns exec`.
WITHOUT_CAPABILITIES = ("setpriv", "--bounding-set=-all", "--inh-caps=-all")
DAC_OVERRIDE = 1 << 1

_ROOT = Path(__file__).parents[2]
_LIBC = ctypes.CDLL(None, use_errno=True)
_CAPSET_VERSION = 0x20080522
_PR_GET_SECUREBITS = 27
_PR_SET_SECUREBITS = 28
_PR_SET_NO_NEW_PRIVS = 38
_PR_CAP_AMBIENT = 47
_AMBIENT_RAISE = 2
_NOROOT = 1  # a secure bit: a program gets no capabilities just because root starts it


def capabilities(kind: str, process: int | str = "thread-self") -> int:
    """Return a set of capabilities as bits. `kind` is a name in /proc: CapEff, CapPrm or CapInh."""
    status = Path(f"/proc/{process}/status").read_text()
    return int(status.split(f"{kind}:")[1].split()[0], 16)


def drop_capabilities() -> None:
    """Go on without capabilities.

    If the checkout belongs to another user, root keeps the one that lets it use that user's files.
    """
    if sys.platform != "linux" or not (permitted := capabilities("CapPrm")):
        return
    can_return = _prctl(_PR_SET_SECUREBITS, _NOROOT)
    _set(effective=0, permitted=permitted, inheritable=0)
    kept = permitted & DAC_OVERRIDE if _is_checkout_forbidden() else 0
    _set(effective=kept, permitted=permitted if can_return else kept, inheritable=kept)
    if not can_return:
        _prctl(_PR_SET_NO_NEW_PRIVS, 1)
    if kept:
        _prctl(_PR_CAP_AMBIENT, _AMBIENT_RAISE, DAC_OVERRIDE.bit_length() - 1)


def _is_checkout_forbidden() -> bool:
    try:
        tempfile.TemporaryFile(dir=_ROOT).close()
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


@contextmanager
def privileges() -> Iterator[None]:
    """Give the dropped capabilities back to this thread, and to programs that the block starts."""
    if sys.platform != "linux":
        yield
        return
    effective, permitted, inheritable = map(capabilities, ("CapEff", "CapPrm", "CapInh"))
    secure_bits = _LIBC.prctl(_PR_GET_SECUREBITS, 0, 0, 0, 0)
    _set(permitted, permitted, inheritable)
    _prctl(_PR_SET_SECUREBITS, secure_bits & ~_NOROOT)
    try:
        yield
    finally:
        _prctl(_PR_SET_SECUREBITS, secure_bits)
        _set(effective, permitted, inheritable)


def _prctl(option: int, first: int, second: int = 0) -> bool:
    return bool(_LIBC.prctl(option, *map(ctypes.c_ulong, (first, second, 0, 0))) == 0)


def _set(effective: int, permitted: int, inheritable: int) -> None:
    sets = (effective, permitted, inheritable)
    halves = [bits >> shift & 0xFFFF_FFFF for shift in (0, 32) for bits in sets]
    if _LIBC.capset((ctypes.c_uint32 * 2)(_CAPSET_VERSION, 0), (ctypes.c_uint32 * 6)(*halves)):
        raise OSError(ctypes.get_errno(), "the tests cannot change their capabilities")
