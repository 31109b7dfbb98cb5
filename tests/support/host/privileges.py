"""Drops root's capabilities for the tests and for every program that they start.

Users run nodes without capabilities. If the tests kept them, a node could rely on a system call
that fails in production, and no test would notice. A test that needs to mount a file system or
create a namespace regains the capabilities temporarily with `privileges`.

Linux keeps capabilities per thread. New threads and processes inherit them; see capabilities(7).
"""

import ctypes
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

# A command prefix that drops the capabilities after a privileged wrapper such as `ip netns exec`.
WITHOUT_CAPABILITIES = ("setpriv", "--bounding-set=-all", "--inh-caps=-all")
DAC_OVERRIDE = 1 << 1

_ROOT = Path(__file__).parents[3]
_IS_LINUX = os.name == "posix" and Path("/proc/self/status").exists()
_CAPSET_VERSION = 0x20080522
_PR_GET_SECUREBITS = 27
_PR_SET_SECUREBITS = 28
_PR_SET_NO_NEW_PRIVS = 38
_PR_CAP_AMBIENT = 47
_AMBIENT_RAISE = 2
# With this bit set, a program does not gain capabilities just because root executes it.
_SECBIT_NOROOT = 1


def capabilities(kind: str, process: int | str = "thread-self") -> int:
    """Return the bit mask of a capability set. `kind` is "CapEff", "CapPrm" or "CapInh"."""
    status = Path(f"/proc/{process}/status").read_text()
    return int(status.split(f"{kind}:")[1].split()[0], 16)


def drop_capabilities() -> None:
    """Drop the capabilities of the calling thread.

    If the checkout belongs to another user, CAP_DAC_OVERRIDE is retained to keep it accessible.
    """
    if not _IS_LINUX or not (permitted := capabilities("CapPrm")):
        return
    if _libc().prctl(_PR_GET_SECUREBITS, 0, 0, 0, 0) & _SECBIT_NOROOT:
        return  # Dropping them a second time would lose them for good.
    can_regain = _prctl(_PR_SET_SECUREBITS, _SECBIT_NOROOT)
    _set_capabilities(effective=0, permitted=permitted, inheritable=0)
    retained_bits = permitted & DAC_OVERRIDE if _is_checkout_access_denied() else 0
    _set_capabilities(
        effective=retained_bits,
        permitted=permitted if can_regain else retained_bits,
        inheritable=retained_bits,
    )
    if not can_regain:
        _prctl(_PR_SET_NO_NEW_PRIVS, 1)
    if retained_bits:
        _prctl(_PR_CAP_AMBIENT, _AMBIENT_RAISE, DAC_OVERRIDE.bit_length() - 1)


def _is_checkout_access_denied() -> bool:
    try:
        tempfile.TemporaryFile(dir=_ROOT).close()
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


@contextmanager
def privileges() -> Iterator[None]:
    """Restore the dropped capabilities for this thread and for programs started in the block."""
    if not _IS_LINUX:
        yield
        return
    effective, permitted, inheritable = map(capabilities, ("CapEff", "CapPrm", "CapInh"))
    secure_bits = _libc().prctl(_PR_GET_SECUREBITS, 0, 0, 0, 0)
    _set_capabilities(permitted, permitted, inheritable)
    _prctl(_PR_SET_SECUREBITS, secure_bits & ~_SECBIT_NOROOT)
    try:
        yield
    finally:
        _prctl(_PR_SET_SECUREBITS, secure_bits)
        _set_capabilities(effective, permitted, inheritable)


@contextmanager
def no_capabilities() -> Iterator[None]:
    """Suspend in this thread even the capability that `drop_capabilities` may have retained."""
    if not _IS_LINUX:
        yield
        return
    effective, permitted, inheritable = map(capabilities, ("CapEff", "CapPrm", "CapInh"))
    _set_capabilities(0, permitted, inheritable)
    try:
        yield
    finally:
        _set_capabilities(effective, permitted, inheritable)


@cache
def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _prctl(option: int, arg2: int, arg3: int = 0) -> bool:
    return bool(_libc().prctl(option, *map(ctypes.c_ulong, (arg2, arg3, 0, 0))) == 0)


def _set_capabilities(effective: int, permitted: int, inheritable: int) -> None:
    sets = (effective, permitted, inheritable)
    # capset(2) takes the low 32 bits of all three sets, followed by the high 32 bits.
    halves = [bits >> shift & 0xFFFF_FFFF for shift in (0, 32) for bits in sets]
    if _libc().capset((ctypes.c_uint32 * 2)(_CAPSET_VERSION, 0), (ctypes.c_uint32 * 6)(*halves)):
        raise OSError(ctypes.get_errno(), "the tests cannot change their capabilities")
