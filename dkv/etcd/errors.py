"""etcd's errors, and which of them dkv's codes become.

etcd's clients know an error by its exact message, so these texts never change.
"""

from dkv.client import Code, RequestError

# gRPC's status codes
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
    """A call fails with a gRPC status code, and a message that is sent as it is."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


_NO_LEADER = UNAVAILABLE, "no leader"
_NO_SPACE = RESOURCE_EXHAUSTED, "mvcc: database space exceeded"
_TOO_MANY = RESOURCE_EXHAUSTED, "too many requests"
_TIMED_OUT = UNAVAILABLE, "request timed out"
_BY_CODE = {
    Code.COMPACTED: (OUT_OF_RANGE, "mvcc: required revision has been compacted"),
    Code.FUTURE_REVISION: (OUT_OF_RANGE, "mvcc: required revision is a future revision"),
    Code.TOO_LARGE: (INVALID_ARGUMENT, "request is too large"),
    Code.NO_SUCH_LEASE: (NOT_FOUND, "requested lease not found"),
    Code.LEASE_EXISTS: (FAILED_PRECONDITION, "lease already exists"),
    Code.DENIED: (PERMISSION_DENIED, "permission denied"),
    Code.STOPPING: (UNAVAILABLE, "server stopped"),
    **dict.fromkeys((Code.QUOTA, Code.DISK_LOW), _NO_SPACE),
    **dict.fromkeys((Code.BUSY, Code.SEQUENCE_WINDOW, Code.SESSIONS_FULL), _TOO_MANY),
    **dict.fromkeys((Code.NO_LEADER, Code.NOT_LEADER, Code.FORMING, Code.NOT_READY), _NO_LEADER),
    **dict.fromkeys((Code.TIMEOUT, Code.LOST, Code.SESSION_LOST), _TIMED_OUT),
}
# Where etcd has no such error, the message is dkv's own.
_STATUS_BY_CODE = {
    **dict.fromkeys((Code.INVALID, Code.BAD_REQUEST, Code.TXN_TOO_LARGE), INVALID_ARGUMENT),
    Code.CONDITION_FAILED: FAILED_PRECONDITION,
    Code.LEASES_FULL: RESOURCE_EXHAUSTED,
    Code.UNSUPPORTED: UNIMPLEMENTED,
}


def no_leader() -> EtcdError:
    return EtcdError(_NO_LEADER[0], f"etcdserver: {_NO_LEADER[1]}")


def too_many_requests() -> EtcdError:
    return EtcdError(_TOO_MANY[0], f"etcdserver: {_TOO_MANY[1]}")


def permission_denied() -> EtcdError:
    return EtcdError(PERMISSION_DENIED, "etcdserver: permission denied")


def etcd_error(error: RequestError) -> EtcdError:
    """Return what an etcd client is told. A write that may have happened has always timed out,
    because clients take every other error for a refusal."""
    known = _BY_CODE.get(error.code) if error.applied == "no" else _TIMED_OUT
    if known is None:
        return EtcdError(_STATUS_BY_CODE.get(error.code, UNAVAILABLE), f"etcdserver: dkv: {error}")
    return EtcdError(known[0], f"etcdserver: {known[1]}")
