"""etcd's errors, and the mapping from dkv's error codes to them.

etcd clients recognize an error by its exact message, so these messages must not change.
"""

from typing import NamedTuple

from dkv._limits import MIB
from dkv.client import Code, RequestError

# gRPC's status codes
OK = 0
CANCELLED = 1
UNKNOWN = 2
INVALID_ARGUMENT = 3
DEADLINE_EXCEEDED = 4
NOT_FOUND = 5
PERMISSION_DENIED = 7
RESOURCE_EXHAUSTED = 8
FAILED_PRECONDITION = 9
OUT_OF_RANGE = 11
UNIMPLEMENTED = 12
INTERNAL = 13
UNAVAILABLE = 14
UNAUTHENTICATED = 16


class EtcdError(Exception):
    """The failure of a call: a gRPC status code, and a message that is sent verbatim."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class ErrorStatus(NamedTuple):
    """One of etcd's errors: a gRPC status code, and the message without its prefix."""

    code: int
    message: str

    def to_error(self) -> EtcdError:
        """Return a new exception for this status."""
        return EtcdError(self.code, f"etcdserver: {self.message}")


_NO_LEADER = ErrorStatus(UNAVAILABLE, "no leader")
_NO_SPACE = ErrorStatus(RESOURCE_EXHAUSTED, "mvcc: database space exceeded")
_TOO_MANY = ErrorStatus(RESOURCE_EXHAUSTED, "too many requests")
_STOPPED = ErrorStatus(UNAVAILABLE, "server stopped")
_TIMED_OUT = ErrorStatus(UNAVAILABLE, "request timed out")
_ETCD_EQUIVALENTS = {
    Code.COMPACTED: ErrorStatus(OUT_OF_RANGE, "mvcc: required revision has been compacted"),
    Code.FUTURE_REVISION: ErrorStatus(OUT_OF_RANGE, "mvcc: required revision is a future revision"),
    Code.TOO_LARGE: ErrorStatus(INVALID_ARGUMENT, "request is too large"),
    Code.LEASE_NOT_FOUND: ErrorStatus(NOT_FOUND, "requested lease not found"),
    Code.LEASE_EXISTS: ErrorStatus(FAILED_PRECONDITION, "lease already exists"),
    Code.DENIED: ErrorStatus(PERMISSION_DENIED, "permission denied"),
    Code.STOPPING: _STOPPED,
    **dict.fromkeys((Code.QUOTA_EXCEEDED, Code.DISK_LOW), _NO_SPACE),
    # The client has too many writes in flight (SEQUENCE_WINDOW), or the cluster has too many
    # clients (TOO_MANY_SESSIONS).
    **dict.fromkeys((Code.BUSY, Code.SEQUENCE_WINDOW, Code.TOO_MANY_SESSIONS), _TOO_MANY),
    **dict.fromkeys(
        (Code.NO_LEADER, Code.NOT_LEADER, Code.BOOTSTRAPPING, Code.NOT_READY), _NO_LEADER
    ),
    **dict.fromkeys((Code.TIMEOUT, Code.CONNECTION_LOST, Code.SESSION_LOST), _TIMED_OUT),
}
# Errors without an etcd equivalent keep dkv's message, and only get a gRPC status code.
_GRPC_CODES = {
    **dict.fromkeys((Code.INVALID, Code.BAD_REQUEST, Code.TXN_TOO_LARGE), INVALID_ARGUMENT),
    Code.CONDITION_FAILED: FAILED_PRECONDITION,
    Code.LEASE_LIMIT_EXCEEDED: RESOURCE_EXHAUSTED,
    Code.UNSUPPORTED: UNIMPLEMENTED,
}


class ResponseTooLargeError(EtcdError):
    """A response needs more than `max_bytes` of memory, so waiting would not help."""

    def __init__(self, max_bytes: int, is_after_write: bool = False) -> None:
        self.max_bytes = max_bytes
        outcome = "the write was applied, but " if is_after_write else ""
        super().__init__(
            RESOURCE_EXHAUSTED,
            f"etcdserver: {outcome}the response exceeds dkv's limit of {max_bytes / MIB:.0f} MiB; "
            "request fewer keys, or raise --etcd-memory-max to over twice the response's size",
        )


def no_leader() -> EtcdError:
    """Return etcd's `ErrGRPCNoLeader`."""
    return _NO_LEADER.to_error()


def server_stopped() -> EtcdError:
    """Return etcd's `ErrGRPCStopped`."""
    return _STOPPED.to_error()


def message_too_large(size: int, max_bytes: int) -> EtcdError:
    """Return gRPC's error for a request of `size` bytes that exceeds the limit."""
    text = f"grpc: received message larger than max ({size} vs. {max_bytes})"
    return EtcdError(RESOURCE_EXHAUSTED, text)


def too_many_requests() -> EtcdError:
    """Return etcd's `ErrGRPCRequestTooManyRequests`."""
    return _TOO_MANY.to_error()


def permission_denied() -> EtcdError:
    """Return etcd's `ErrGRPCPermissionDenied`."""
    return EtcdError(PERMISSION_DENIED, "etcdserver: permission denied")


def invalid_token() -> EtcdError:
    """Return etcd's `ErrGRPCInvalidAuthToken`."""
    return EtcdError(UNAUTHENTICATED, "etcdserver: invalid auth token")


def compacted_during_read() -> EtcdError:
    """Return the error for a read of the latest revision that a compaction has overtaken.

    That cannot happen in etcd, so its clients would not repeat the read after etcd's own error.
    """
    text = "a concurrent compaction interrupted the read; try again"
    return EtcdError(UNAVAILABLE, f"etcdserver: dkv: {text}")


def invalid_argument(message: str) -> EtcdError:
    """Return an INVALID_ARGUMENT error with etcd's message prefix."""
    return EtcdError(INVALID_ARGUMENT, f"etcdserver: {message}")


def to_etcd_error(error: RequestError) -> EtcdError:
    """Translate an error of the dkv client for an etcd client.

    A write that may have been applied is always reported as a timeout, because etcd clients take
    every other error to mean that nothing was written.
    """
    status = _ETCD_EQUIVALENTS.get(error.code) if error.applied == "no" else _TIMED_OUT
    if status is None:
        status = ErrorStatus(_GRPC_CODES.get(error.code, UNAVAILABLE), f"dkv: {error}")
    return status.to_error()
