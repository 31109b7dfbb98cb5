"""Simulated certificates and permissions for the clients of a `MemoryCluster`."""

import os
from collections.abc import Callable

from dkv._errors import Misconfigured
from dkv._ids import INSECURE_PRINCIPAL, check_user_name
from dkv._limits import MAX_KEY_BYTES
from dkv._protocol import ops
from dkv._protocol.schema import BuiltInRole
from dkv._security.certificate import CLIENT_ROLES
from dkv.client._engine.calls import Prefixes, grants, list_prefixes
from dkv_actors.core.principal import ANONYMOUS_ADMIN, Principal

_KEY_BYTES = 32


class Certificates:
    """A fake certificate authority.

    Each certificate gets a random key, and nothing is signed.

    Args:
        wall_ms: Returns the current time in Unix milliseconds, for serial numbers.

    Attributes:
        owners: The principal that owns each certificate, by user id.
    """

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self.owners = {INSECURE_PRINCIPAL: ANONYMOUS_ADMIN}
        self._serial = 0

    def issue(self, name: str | None, role: str | None) -> str:
        """Issue a certificate, and return its user id.

        Args:
            name: The principal's name, or None for the anonymous admin of an insecure cluster.
            role: The built-in role that it carries, or "client" for none. Default: "writer".

        Raises:
            Misconfigured: The name or the role is invalid.
        """
        if name is None:
            if role is not None:
                raise Misconfigured(
                    '`role` requires `name`, for example client(name="web", role="reader")'
                )
            return INSECURE_PRINCIPAL
        if role not in (None, *CLIENT_ROLES):
            raise Misconfigured(f"`role` must be one of {', '.join(CLIENT_ROLES)}, not {role!r}")
        if check_user_name(name) == INSECURE_PRINCIPAL:
            raise Misconfigured(
                f"the name {name!r} is reserved for unnamed clients; choose another name"
            )
        self._serial = max(self._wall_ms(), self._serial + 1)
        parsed_role = BuiltInRole.from_label(role or "writer")
        key = os.urandom(_KEY_BYTES)
        # Borrow the anonymous admin's expiry time, which is never reached.
        not_after = ANONYMOUS_ADMIN.not_after
        self.owners[key.hex()] = Principal(
            name, parsed_role, not_after, key=key, serial=self._serial
        )
        return key.hex()

    def verify(self, _text: bytes, user: str, _wall_s: int) -> Principal:
        """Return a user id's principal. This replaces the node's certificate verification."""
        return self.owners[user]

    def build_revocation(self, name: str) -> ops.AccessRevoke:
        """Return the operation that revokes all certificates issued to `name` so far."""
        if name == INSECURE_PRINCIPAL or all(owner.name != name for owner in self.owners.values()):
            raise Misconfigured(
                f"no client is named {name!r}; create one with `cluster.client(name=…)`"
            )
        return ops.AccessRevoke(name, self._serial, until=ANONYMOUS_ADMIN.not_after)


def build_grants(name: str, read: Prefixes | None, write: Prefixes | None) -> list[ops.Operation]:
    """Return the operations for the options `read` and `write` of `MemoryCluster.client`.

    Raises:
        Misconfigured: A prefix is invalid.
    """
    readable, writable = (
        [] if prefixes is None else [*map(_validate_prefix, list_prefixes(prefixes))]
        for prefixes in (read, write)
    )
    return [*grants(name, readable, writable)]


def _validate_prefix(value: object) -> bytes:
    prefix = value.encode() if isinstance(value, str) else value
    max_bytes = MAX_KEY_BYTES
    if not isinstance(prefix, bytes) or len(prefix) > max_bytes:
        raise Misconfigured(
            f"a prefix must be str or bytes, at most {max_bytes} bytes long, not {value!r:.80}"
        )
    return prefix
