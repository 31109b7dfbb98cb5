"""Predict whether a client would be allowed to run a command, for `dkvctl access test`.

The cluster's access rules are fetched and evaluated locally, by the same code that the nodes use.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from dkv.client import Client
from dkv.client.lock_contenders import contender_key
from dkv.formatting.text import format_timestamp
from dkv.kv.access import access_from_dict
from dkv.limits import INT_MAX
from dkv.messages.entries import Caller
from dkv.protocol import ops
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.schema import Role


class CommandSpec(NamedTuple):
    """What a `dkvctl` command sends to the cluster.

    Attributes:
        usage: The names of the command's arguments, separated by spaces.
        build_operations: Takes those arguments and returns the operations.
    """

    usage: str
    build_operations: Callable[..., list[ops.Operation]]


def _build_lock_operations(name: bytes) -> list[ops.Operation]:
    # A contender for a lock creates the key NAME/LEASE_ID, and lists the other contenders.
    prefix = name + b"/"
    return [ops.Put(contender_key(name, 1), b""), ops.List(prefix, end_of_prefix(prefix))]


COMMAND_SPECS = {
    "get": CommandSpec("KEY", lambda key: [ops.Get(key)]),
    "history": CommandSpec("KEY", lambda key: [ops.History(key)]),
    "list": CommandSpec("PREFIX", lambda prefix: [ops.List(prefix, end_of_prefix(prefix))]),
    "watch": CommandSpec("KEY", lambda key: [ops.Watch(key, key + b"\0")]),
    "watch --prefix": CommandSpec(
        "PREFIX", lambda prefix: [ops.Watch(prefix, end_of_prefix(prefix))]
    ),
    "put": CommandSpec("KEY", lambda key: [ops.Put(key, b"")]),
    "add": CommandSpec("KEY", lambda key: [ops.Add(key)]),
    "delete": CommandSpec("KEY", lambda key: [ops.Delete(key)]),
    "delete --prefix": CommandSpec(
        "PREFIX", lambda prefix: [ops.DeleteRange(prefix, end_of_prefix(prefix))]
    ),
    "copy": CommandSpec("PREFIX TO", lambda prefix, to: [ops.Copy(prefix, to)]),
    "move": CommandSpec("PREFIX TO", lambda prefix, to: [ops.Copy(prefix, to, move=True)]),
    "lock": CommandSpec("LOCK", _build_lock_operations),
    "elect": CommandSpec("ELECTION", _build_lock_operations),
}


class AccessDecision(NamedTuple):
    """The result of `check_access`.

    Attributes:
        role: The role that was evaluated.
        denial_reason: Why access would be denied, or "" if it would be allowed.
        is_revoked: Whether the reason is a revoked certificate.
        depends_on_assumed_role: Whether the role is a guess that could change the result.
    """

    role: str
    denial_reason: str
    is_revoked: bool = False
    depends_on_assumed_role: bool = False


def check_access(
    client: Client,
    principal: str,
    operations: Sequence[ops.Operation],
    *,
    role: str | None,
    ignore_revocations: bool,
) -> AccessDecision:
    """Evaluate the access rules for operations without executing them.

    Args:
        client: A client that may read the principal's rules: an admin, or the principal itself.
        principal: The name in the certificate to test.
        operations: The operations, all of which must be allowed.
        role: The role in that certificate, which the cluster does not store. Defaults to the role
            of the etcd user with the same name, or else to "writer". Named roles count only
            if it is omitted, because they do not apply to certificates.
        ignore_revocations: Assume that the certificate is newer than any revocation.
    """
    rules = access_from_dict(client.execute(ops.Access()).result)
    user_role = "" if role else rules.user_role(principal)
    known_role = role or user_role
    role = known_role or "writer"
    # A certificate's serial number is the time at which it was issued.
    serials = [revocation.serial for revocation in rules.revoked if revocation.name == principal]
    if serials and not ignore_revocations:
        cutoff = format_timestamp(max(serials))
        reason = f"all certificates issued to {principal} up to {cutoff} are revoked"
        return AccessDecision(role, reason, is_revoked=True)

    # No revocation covers the highest possible serial number.
    caller = Caller(principal, role == "admin", INT_MAX, b"", user_role)
    for operation in operations:
        # `kind.role` is the lowest role that may run this kind of operation.
        kind = operation.kind
        if not kind.permits(Role[role.upper()]):
            reason = f"{kind.name} requires the {kind.role.label} role; {principal} has role {role}"
        else:
            reason = rules.denial_reason(caller, operation)
        if reason:
            return AccessDecision(role, reason, depends_on_assumed_role=not known_role)
    writes = any(operation.kind.role > Role.READER for operation in operations)
    return AccessDecision(role, "", depends_on_assumed_role=writes and not known_role)
