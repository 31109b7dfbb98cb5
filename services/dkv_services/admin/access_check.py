"""Predict whether a client would be allowed to run a command, for `dkvctl access test`.

The cluster's access rules are fetched and evaluated locally, by the same code that the nodes use.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from dkv._limits import INT_MAX
from dkv._protocol import ops
from dkv._protocol.ranges import end_of_prefix
from dkv._unix_time import format_timestamp
from dkv.client import Client
from dkv.client._locks.contenders import contender_key
from dkv_actors.core.kv.access import access_from_result
from dkv_actors.core.messages.payloads import Caller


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
    example_key = contender_key(name, 0x1234_5678_9ABC_DEF0)
    return [ops.Put(example_key, b""), ops.List(prefix, end_of_prefix(prefix))]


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
    "copy --single-key": CommandSpec("KEY TO", lambda key, to: [ops.Get(key), ops.Put(to, b"")]),
    "move --single-key": CommandSpec("KEY TO", lambda key, to: [ops.Delete(key), ops.Put(to, b"")]),
    "lock": CommandSpec("LOCK", _build_lock_operations),
    "elect": CommandSpec("ELECTION", _build_lock_operations),
}


class AccessDecision(NamedTuple):
    """The result of `check_access`.

    Attributes:
        roles: The roles that allow the operations.
        denial_reason: Why access would be denied, or "" if it would be allowed.
        is_revoked: Whether the reason is a revoked certificate.
    """

    roles: tuple[str, ...] = ()
    denial_reason: str = ""
    is_revoked: bool = False


def check_access(
    client: Client,
    name: str,
    operations: Sequence[ops.Operation],
    *,
    certificate_role: str,
    ignore_revocations: bool,
) -> AccessDecision:
    """Evaluate the access rules for operations without executing them.

    Args:
        client: A client that may read the user's rules: an admin, or the user itself.
        name: The user to test.
        operations: The operations, all of which must be allowed.
        certificate_role: The built-in role that the user's certificate carries, or "".
        ignore_revocations: Assume that the certificate is newer than any revocation.
    """
    rules = access_from_result(client.access.rules(consistency="linearizable"))
    serials = [revocation.serial for revocation in rules.revoked if revocation.name == name]
    if serials and not ignore_revocations:
        cutoff = format_timestamp(max(serials))
        reason = f"all certificates issued to {name} up to {cutoff} are revoked"
        return AccessDecision(denial_reason=reason, is_revoked=True)

    # No revocation covers the highest possible serial number.
    caller = Caller(name, certificate_role, INT_MAX)
    roles: set[str] = set()
    for operation in operations:
        if reason := rules.denial_reason(caller, operation):
            return AccessDecision(denial_reason=reason)
        roles.update(rules.allowing_roles(caller, operation))
    return AccessDecision(tuple(sorted(roles)))
