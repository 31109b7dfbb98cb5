"""The result of the `access` operation, whose rows are also those of the replicated rules."""

from collections.abc import Mapping
from typing import Any, Self

from msgspec import convert, field, to_builtins

from dkv._protocol.results import ArrayResult, MapResult


class RangePermission(ArrayResult, frozen=True, order=True):
    """A role's permission to access a range of keys.

    Attributes:
        start: The first key.
        end: The exclusive end, or empty if the range has no upper bound.
        write: Whether the keys may be written as well as read.
        author: The admin who added the permission.
        timestamp_ms: When the permission was added, in Unix milliseconds.
    """

    start: bytes
    end: bytes
    write: bool
    author: str
    timestamp_ms: int


class Revocation(ArrayResult, frozen=True, order=True):
    """An entry of the certificate revocation list.

    Attributes:
        name: The name in the revoked certificates.
        serial: The highest revoked serial number. A serial is an issue time in Unix milliseconds.
        until: When all the revoked certificates will have expired, in Unix seconds.
        public_key: If not empty, all certificates for this key are revoked, whatever their serial.
        author: The admin who added the entry.
        timestamp_ms: When the entry was added, in Unix milliseconds.
    """

    name: str
    serial: int
    until: int
    public_key: bytes
    author: str
    timestamp_ms: int


class User(ArrayResult, frozen=True, order=True):
    """A user of either protocol.

    Attributes:
        name: The name that a certificate or the password proves.
        roles: The assigned roles, sorted. A certificate may carry one more.
        password: The Argon2id or bcrypt hash. It is empty if the user has no password, or if the
            caller is not an admin.
        serial: When the password was set, in Unix milliseconds. Revocations treat it like a
            certificate's serial number.
        author: The admin who last changed the user.
        timestamp_ms: When the user was last changed, in Unix milliseconds, or 0 if unknown.
        token_key: The public key that verifies the user's auth tokens. It is empty until the first
            login with the current password, and if the caller is not an admin.
    """

    name: str
    roles: tuple[str, ...]
    password: str
    serial: int
    author: str
    timestamp_ms: int
    token_key: bytes = b""

    def __repr__(self) -> str:
        # The password's hash must not end up in a log.
        return f"<User {self.name!r} with the roles {self.roles}>"


class AccessList(MapResult, frozen=True):
    """The access rules. Only an admin receives those of other users.

    Attributes:
        users: The users, sorted by name.
        roles: The permissions of each role, except the built-in roles.
        revoked: The certificate revocation list.
        auth_enabled: Whether even open etcd-compatible ports require a user.
        access_version: A number that changes whenever the rules change.
        caller_roles: All roles of the client that read the rules, including its certificate's.
    """

    users: tuple[User, ...]
    roles: Mapping[str, tuple[RangePermission, ...]]
    revoked: tuple[Revocation, ...]
    auth_enabled: bool
    access_version: int = field(name="version")
    caller_roles: tuple[str, ...]

    @property
    def is_admin(self) -> bool:
        """Whether the client that read the rules is an admin."""
        return "admin" in self.caller_roles

    @classmethod
    def from_wire(cls, result: object) -> Self:
        """Convert a decoded map, in which `roles` is an array of names with their permissions.

        :meta private:
        """
        fields = convert(result, dict[str, Any])
        roles = {name: permissions for name, permissions, *_newer in fields["roles"]}
        return convert(fields | {"roles": roles}, cls)

    def to_wire(self) -> dict[str, object]:
        """Return the map that `from_wire` accepts.

        :meta private:
        """
        result: dict[str, Any] = to_builtins(self, builtin_types=[bytes])
        return result | {"roles": list(result["roles"].items())}
