"""Tell a process from the ancestors whose memory it has inherited through `fork`."""

import os
from typing import NamedTuple
lazy import socket

from dkv._host.platforms import call_after_fork, call_before_fork


class ProcessIdentity(NamedTuple):
    """Differs between a process and each of its ancestors.

    Attributes:
        pid: The process id. It also changes if C code forks without running Python's fork handlers.
        fork_depth: The number of known forks that led to this process. A process can have the pid
            of an ancestor that has exited, or that is in another pid namespace.
    """

    pid: int
    fork_depth: int


_identity = ProcessIdentity(os.getpid(), fork_depth=0)
_identity_before_fork = _identity


def current_process() -> ProcessIdentity:
    """Return the identity of this process."""
    global _identity
    identity = _identity
    if identity.pid != (pid := os.getpid()):
        # Threads that race here all compute the same value.
        identity = ProcessIdentity(pid, identity.fork_depth + 1)
        _identity = identity
    return identity


def _prepare_fork() -> None:
    global _identity_before_fork
    _identity_before_fork = current_process()


def _record_fork() -> None:
    global _identity
    # An earlier fork handler may have noticed the new pid, and acquired leases under it.
    if _identity == _identity_before_fork:
        _identity = ProcessIdentity(os.getpid(), _identity.fork_depth + 1)


call_before_fork(_prepare_fork)
call_after_fork(_record_fork)


def describe_process() -> str:
    """Return the host name and process id for people to read, such as "web-1 (pid 42)"."""
    # A name that is not UTF-8 has surrogates, which neither JSON nor a log file can hold.
    host = socket.gethostname().encode(errors="surrogateescape").decode(errors="backslashreplace")
    return f"{host} (pid {os.getpid()})"
