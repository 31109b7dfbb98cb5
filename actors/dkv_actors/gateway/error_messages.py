"""Explain to a client why the state machine rejected a write.

The response to a write is part of the replicated state, so it contains only an error code. The
gateway reconstructs the explanation from that code and the operation.
"""

from typing import get_args

from dkv._errors import Code
from dkv._limits import MAX_KEY_BYTES, MAX_VALUE_BYTES
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.long_history import MAX_BOUND_BYTES, MAX_CUTS
from dkv._protocol.schema import Operation, RawOp
from dkv._protocol.txn import TxnBody, decode_txn
from dkv._protocol.validation import Validator
from dkv._text.escaping import quote_key
from dkv_actors.core.kv.access import Access, AccessChange, Conflict
from dkv_actors.core.kv.leases import is_short
from dkv_actors.core.kv.response import OperationFailure
from dkv_actors.core.limits import MAX_SHORT_LEASE_TTL_MS
from dkv_actors.core.messages.payloads import Caller

_EXPLANATIONS: dict[Code, dict[type[Operation], str]] = {
    Code.INVALID: {
        ops.Copy: "source and destination prefixes must not overlap",
        ops.Take: "`take` is only allowed in a transaction",
        ops.Txn: (
            "transaction contains conflicting operations: it must not change a key twice, write a "
            "key that it also deletes or copies, attach a key to a lease that it revokes, or use "
            "conflicting put options or overlapping prefixes"
        ),
        **dict.fromkeys(
            get_args(AccessChange),
            "invalid name: use only letters, digits, '.', '_', '-', ':' and '@'",
        ),
        ops.AccessRoleGrant: (
            "either the user name is invalid, or the key range is empty: its end must be greater "
            "than its start"
        ),
    },
    Code.CONDITION_FAILED: {
        ops.Txn: (
            "transaction aborted: either a key is not at its expected revision, an `add` "
            "operation found a non-integer value, or the `ignore_lease` or "
            "`ignore_value` option was "
            "used on a missing key"
        ),
        ops.AccessTokenKey: "the user's password was changed during login",
    },
    Code.TOO_LARGE: {
        **dict.fromkeys(
            (
                ops.AccessUserAdd,
                ops.AccessPassword,
                ops.AccessRoleAdd,
                ops.AccessRoleGrant,
                ops.AccessAssign,
            ),
            "the access rules would exceed 2 MiB, 10,000 users, or 100,000 permissions of all "
            "users together; delete unused users and roles (see `dkvctl access list`)",
        ),
        ops.AccessRevoke: "the certificate revocation list is full",
    },
    Code.DENIED: {
        ops.AccessTokenKey: (
            "permission denied: only a node's own etcd API process can store the keys that sign "
            "authentication tokens"
        ),
        ops.AccessReset: (
            "permission denied: a reset requires a certificate that itself carries the admin role; "
            "create one with `dkvctl certs client NAME --role admin`"
        ),
        ops.AccessUnrevoke: (
            "permission denied: undoing a certificate revocation requires an admin certificate "
            "issued after that revocation; create one with "
            "`dkvctl certs client NAME --role admin`"
        ),
    },
}
_CONFLICTS = {
    Conflict.USER_EXISTS: "the user already exists; choose another name",
    Conflict.USER_NOT_FOUND: (
        "the user does not exist; create it with `dkvctl access user add NAME`"
    ),
    Conflict.ROLE_EXISTS: "the role already exists; choose another name",
    Conflict.ROLE_NOT_FOUND: (
        "the role does not exist; create it with `dkvctl access role add ROLE`"
    ),
    Conflict.ROLE_NOT_ASSIGNED: "the user does not have this role; see `dkvctl access list`",
    Conflict.PERMISSION_NOT_FOUND: (
        "the role has no permission for exactly this range; see `dkvctl access list`"
    ),
    Conflict.ROOT_NOT_FOUND: "the user root does not exist; create it with the admin role",
    Conflict.ROOT_NOT_ADMIN: "the user root is not an admin; assign the admin role to it",
    Conflict.ROOT_REQUIRED: (
        "root is required while authentication is enabled; run `dkvctl access auth off` first"
    ),
    Conflict.RESERVED_ROLE: (
        "the role name is reserved: reader, writer, backup and admin (root in etcdctl) are built "
        "in, and @NAME is the personal role of the user NAME; choose another name"
    ),
}
_NO_SHORT_LEASE = (
    "too many leases: the cluster or this user has reached its limit; revoke unused leases (see "
    "`dkvctl lease list`), or wait until they expire"
)
_NO_LONG_LEASE = (
    "too many leases: the cluster or this user has reached its limit for leases with a TTL above "
    f"{MAX_SHORT_LEASE_TTL_MS // 1_000} s, and the rest is reserved for shorter ones; revoke "
    "unused leases (see `dkvctl lease list`), let keys share a lease, or use a shorter TTL"
)
_DEFAULT_EXPLANATIONS = {
    Code.INVALID: "request has conflicting arguments",
    Code.TXN_TOO_LARGE: (
        "transaction changes or compares more than 4,096 keys, reads, copies or deletes more than "
        "1 MiB, or exceeds another transaction limit"
    ),
}


def explain_write_error(
    raw_op: RawOp, failure: OperationFailure, caller: Caller, validator: Validator, access: Access
) -> str:
    """Return the explanation for a rejected write, or "" if the error code needs none.

    Args:
        raw_op: The operation, which may be invalid.
        failure: The state machine's error.
        caller: The sender of the operation.
        validator: Validates the operation again, to obtain the text of a validation error.
        access: The access control rules, which tell why the caller was denied.
    """
    code = Code(failure.code)
    if code is Code.TOO_MANY_SESSIONS:
        return f"session limit reached for {caller.name} or for the whole cluster"
    try:
        op = validator.parse(raw_op)
        txn = decode_txn(op.body, validator) if isinstance(op, ops.Txn) else None
    except InvalidRequestError as error:
        return error.message
    if explanation := (_explain_txn(txn, failure) if txn else _explain_operation(op, failure)):
        return explanation
    if explanation := _EXPLANATIONS.get(code, {}).get(type(op), ""):
        return explanation
    if code is Code.DENIED:
        if explanation := access.denial_reason(caller, txn or op):
            return explanation
        resource = (
            f"a lease that belongs to another user or has a key that {caller.name} may not write"
        )
        if isinstance(op, ops.KeepAlive | ops.CloseSession):
            resource = "a session that belongs to another user"
        return f"permission denied: {caller.name} cannot use {resource}"
    if code is Code.TOO_LARGE:
        return (
            f"the {op.kind.name} operation would write a key or value that is too large (limits: "
            f"{MAX_KEY_BYTES} bytes per key, {MAX_VALUE_BYTES} bytes per value)"
        )
    return _DEFAULT_EXPLANATIONS.get(code, "")


def _explain_txn(txn: TxnBody, failure: OperationFailure) -> str:
    """Explain the operation that failed in a transaction, or return "" if it is ambiguous."""
    index = failure.txn_index
    if index is None:
        return ""
    # The failure tells neither which branch was executed nor the index in a nested transaction.
    candidates = TxnBody(then=txn.then[index : index + 1] + txn.otherwise[index : index + 1])
    explanations = {
        _explain_operation(op, failure) for op in candidates.parts() if isinstance(op, Operation)
    }
    explanations.discard("")
    return explanations.pop() if len(explanations) == 1 else ""


def _explain_operation(op: Operation, failure: OperationFailure) -> str:
    """Return an explanation that names the operation's key, lease or revision, or else ""."""
    match failure.code, op:
        case Code.CONDITION_FAILED, _ if isinstance(op, AccessChange) and failure.mod_revision:
            return _CONFLICTS[Conflict(failure.mod_revision)]
        case Code.CONDITION_FAILED, ops.Put() | ops.Delete() as write:
            return _explain_condition(write, failure.mod_revision)
        case Code.CONDITION_FAILED, ops.Add(key=key):
            return (
                f"cannot add to key {quote_key(key)}: its value is not a decimal integer, or the "
                "result would overflow 64 bits"
            )
        case Code.LEASE_NOT_FOUND, ops.Put(lease=lease) | ops.LeaseRevoke(lease=lease) if lease:
            return f"lease {lease:x} not found"
        case Code.LEASE_EXISTS, ops.LeaseGrant(lease=lease):
            return f"lease {lease:x} already exists"
        case Code.LEASE_LIMIT_EXCEEDED, ops.LeaseGrant(ttl_ms=ttl_ms):
            return _NO_SHORT_LEASE if is_short(ttl_ms) else _NO_LONG_LEASE
        case Code.FUTURE_REVISION, ops.Get() | ops.List() | ops.Compact() as read if read.revision:
            return f"revision {read.revision} does not exist yet"
        case Code.INVALID, ops.Compact(cuts=cuts) if cuts and None in (op.revision, op.keep):
            return (
                f"`cuts` must be an encoded array of at most {MAX_CUTS} [start, end, revision], "
                f"with bounds of at most {MAX_BOUND_BYTES} bytes"
            )
        case Code.COMPACTED, ops.Get(revision=revision) | ops.List(revision=revision) if revision:
            return f"revision {revision} has been compacted"
    return ""


def _explain_condition(op: ops.Put | ops.Delete, mod_revision: int) -> str:
    key = quote_key(op.key)
    if op.expected is None or op.expected == mod_revision:
        if isinstance(op, ops.Put) and (op.ignore_lease or op.ignore_value) and not mod_revision:
            kept = "lease" if op.ignore_lease else "value"
            return f"cannot keep the current {kept} of key {key}: the key does not exist"
        return ""
    if not op.expected:
        return f"key {key} already exists (revision {mod_revision})"
    if not mod_revision:
        return f"key {key} does not exist, expected revision {op.expected}"
    return f"key {key} is at revision {mod_revision}, expected {op.expected}"
