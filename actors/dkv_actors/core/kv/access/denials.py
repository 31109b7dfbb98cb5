"""The reasons why an operation is denied, and their messages."""

from collections.abc import Iterable
from typing import NamedTuple

from dkv._access_advice import ADVICE_WITHOUT_KEYS, advise
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.scopes import KeyAccess
from dkv._protocol.txn import TARGETS
from dkv._text.escaping import quote_key
from dkv_actors.core.kv.access.roles import ADMIN, BACKUP
from dkv_actors.core.messages.payloads import Caller, Credential

# Client libraries open a session before their first write, unknown to the user.
_ACTIONS = {"open_session": "writing", **dict.fromkeys(TARGETS, "a transaction condition")}


class Revoked(NamedTuple):
    """The caller's credentials are no longer valid."""

    caller: Caller

    def message(self) -> str:
        """Explain the denial to the client."""
        name = self.caller.name
        match self.caller.credential:
            case Credential.ANONYMOUS:
                return "authentication has been enabled; log in as a user"
            case Credential.SHARED:
                cause = "authentication has been enabled, or the revocations have changed"
            case Credential.PASSWORD:
                cause = "the user was deleted or revoked, or their password was changed"
            case _:
                return f"certificate for {name} has been revoked; ask an admin for a new one"
        return f"credentials of user {name} are no longer valid: {cause}"


class ForeignLease(NamedTuple):
    """The lease has a key that the caller may not write, or is empty and not its own."""

    name: str
    lease: int

    def message(self) -> str:
        """Explain the denial to the client."""
        return (
            f"permission denied: {self.name} cannot use lease {self.lease:x}, which belongs to "
            f"another user or has a key that {self.name} may not write"
        )


class MissingRole(NamedTuple):
    """The operation is only for admins, or also for the backup role."""

    name: str
    role_summary: str
    operation: str
    allows_backup: bool

    def message(self) -> str:
        """Explain the denial to the client."""
        roles = (BACKUP, ADMIN) if self.allows_backup else (ADMIN,)
        return (
            f"permission denied: {self.operation} requires the {' or '.join(roles)} role (roles of "
            f"{self.name}: {self.role_summary}). Use other credentials, or ask an admin to run "
            f"`dkvctl access role assign {roles[0]} {self.name}`"
        )


class MissingPermission(NamedTuple):
    """No role of the caller has a permission that the operation needs.

    Attributes:
        name: The caller.
        role_summary: A description of the caller's roles.
        operation: The name of the operation, or the target of a transaction's compare.
        write: Whether write permission is needed.
        keys: The start and end of the range, or None if a permission for any key would suffice.
    """

    name: str
    role_summary: str
    operation: str
    write: bool
    keys: tuple[bytes, bytes] | None

    def message(self, missing: Iterable[KeyAccess] | None = None) -> str:
        """Explain the denial to the client.

        Args:
            missing: All access that the request lacks, if that may be more than `keys`.
        """
        if self.keys is None:
            keys = "any key"
            advice = ADVICE_WITHOUT_KEYS.format(name=self.name)
        else:
            keys = format_range(*self.keys)
            advice = advise(self.name, missing or [KeyAccess(*self.keys, self.write)])
        access = "write" if self.write else "read"
        operation = _ACTIONS.get(self.operation, self.operation)
        return (
            f"permission denied: {self.name} has no {access} access to {keys} (required for "
            f"{operation}; current roles: {self.role_summary}). {advice}"
        )


# The reason why an operation is denied. Messages are built lazily, because formatting costs far
# more than the check, and a single request can cause a thousand denials.
Denial = Revoked | ForeignLease | MissingRole | MissingPermission


def format_range(start: bytes, end: bytes) -> str:
    """Describe the keys in [start, end). An empty `end` means unbounded."""
    if end == end_of_prefix(start):
        return f"the prefix {quote_key(start)}" if start else "all keys"
    if end == start + b"\0":
        return quote_key(start)
    return f"the keys from {quote_key(start)} " + (f"to {quote_key(end)}" if end else "onwards")
