"""Shorthands for changing the access rules."""

from typing import cast

from dkv._protocol import ops
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.access import NO_RULES, Access, AccessChange, apply_change, personal_role
from dkv_actors.core.messages.payloads import TRUSTED_CALLER


def grant_op(name: str, prefix: bytes = b"", write: bool = False) -> RawOp:
    """Return the operation that adds a prefix to a user's personal role."""
    return "access_role_grant", personal_role(name), prefix, end_of_prefix(prefix), write


def remove_op(name: str, prefix: bytes | None = None) -> RawOp:
    """Return the operation that removes one prefix, or all, from a user's personal role."""
    if prefix is None:
        return "access_role_delete", personal_role(name)
    return "access_role_remove", personal_role(name), prefix, end_of_prefix(prefix)


def toggle_op(is_present: bool) -> ops.Operation:
    """Return the operation that adds or deletes an empty role. The rules keep no trace of it."""
    return ops.AccessRoleAdd("marker") if is_present else ops.AccessRoleDelete("marker")


def build_access(*changes: RawOp, access: Access = NO_RULES, timestamp_ms: int = 1) -> Access:
    """Return the rules that result from applying the changes to `access`."""
    for change in changes:
        op = cast(AccessChange, ops.from_wire(change))
        access = apply_change(access, op, TRUSTED_CALLER, timestamp_ms)
    return access
