"""Explain to a client why the state machine rejected a write.

The response to a write is part of the replicated state, so it contains only an error code. The
gateway, which serves clients, reconstructs the explanation from that code and the operation.
"""

from dkv.errors import Code
from dkv.kv.access import Access
from dkv.messages.entries import Caller
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.schema import RawOp
from dkv.protocol.txn import decode_txn
from dkv.protocol.validation import Validator

# Explanations by error code and operation name. The `access_*` operations manage permissions,
# users, and the keys for authentication tokens. A "name" in their messages identifies a client: it
# is the name in a certificate, or a user of the etcd API.
_EXPLANATIONS = {
    Code.INVALID: {
        "copy": "neither prefix may begin with the other",
        "txn": (
            "a transaction must not change a key twice, write a key that it deletes or copies, put "
            "under a lease that it revokes, or have arguments that contradict each other"
        ),
        **{name: "no certificate can have this name" for name in OPERATIONS if "access_" in name},
        "access_user": "a user needs a valid name, and the role admin, writer or reader",
    },
    Code.CONDITION_FAILED: {
        "add": "the value or the sum is no decimal integer of 64 bits",
        "txn": (
            "either `add` has found no integer, or a put cannot keep the lease or value of an "
            "absent key, or a key is not at `expected`"
        ),
        "access_token_key": "the user no longer has this password",
    },
    Code.TOO_LARGE: {
        "access_grant": "all grants together have at most 1 MiB: forget some names",
        "access_remove": "all grants together have at most 1 MiB: forget some names",
        "access_user": "a cluster has at most 1,000 users",
        "access_revoke": "the list of revocations is full",
    },
    Code.TXN_TOO_LARGE: {"revoke": "its message has already deleted 32,768 keys: send it again"},
    Code.DENIED: {
        "access_token_key": "only a node's own etcd port stores token keys",
        "access_unrevoke": "only a certificate that was issued after a revocation can delete it",
    },
}
_DEFAULT_EXPLANATIONS = {
    Code.INVALID: "its arguments contradict each other",
    Code.TOO_LARGE: "a key or value that it would write is too long",
    Code.TXN_TOO_LARGE: "it would touch over 4,096 keys, or read or copy over 1 MiB",
}


def explain_write_error(
    raw_op: RawOp, code: Code, caller: Caller, validator: Validator, access: Access
) -> str:
    """Return the explanation for a rejected write, or "" if the error code needs none.

    Args:
        raw_op: The operation, which may be invalid.
        code: The state machine's error code.
        caller: The sender of the operation.
        validator: Validates the operation again, to obtain the text of a validation error.
        access: The access control rules, which tell why the caller was denied.
    """
    if code is Code.SESSIONS_FULL:
        return f"{caller.name}, or the cluster, has as many sessions as it may, and all are in use"
    try:
        op = validator.parse(raw_op)
        txn = decode_txn(op.body, validator) if isinstance(op, ops.Txn) else None
    except InvalidRequestError as error:
        return error.message
    if explanation := _EXPLANATIONS.get(code, {}).get(op.kind.name):
        return explanation
    if code is Code.DENIED:
        if explanation := access.denial_reason(caller, txn or op):
            return explanation
        resource = "a session" if isinstance(op, ops.KeepAlive | ops.CloseSession) else "a lease"
        return f"{op.kind.name} of {caller.name} would use {resource} that belongs to another name"
    needs_existing_key = isinstance(op, ops.Put) and (op.keep_lease or op.keep_value)
    if code is Code.CONDITION_FAILED and needs_existing_key:
        return "the key is absent, so it has no lease or value to keep, or is not at `expected`"
    return _DEFAULT_EXPLANATIONS.get(code, "")
