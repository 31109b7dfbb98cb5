"""Who the clients of a `MemoryCluster` are: what their certificates would say, and their grants."""

import os
from collections.abc import Callable, Iterable

from dkv.errors import Misconfigured
from dkv.ids import INSECURE_PRINCIPAL, check_name
from dkv.limits import ClusterLimits
from dkv.protocol.schema import RawOp, Role
from dkv.security.certificate import CLIENT_ROLES
from dkv_actors.gateway.principal import ANONYMOUS_ADMIN, Principal

Prefixes = Iterable[str | bytes]
_KEY_BYTES = 32


class Certificates:
    """`owners` has the owner of each certificate by its `user`, which stands for its key."""

    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self.owners = {INSECURE_PRINCIPAL: ANONYMOUS_ADMIN}
        self._serial = 0

    def issue(self, name: str | None, role: str | None) -> str:
        """Return the `user` of a new certificate; without a name, that of `ANONYMOUS_ADMIN`."""
        if name is None:
            if role is not None:
                raise Misconfigured('a client with a role needs a name: add name="…"')
            return INSECURE_PRINCIPAL
        if role not in (None, *CLIENT_ROLES):
            raise Misconfigured(f"the role is one of {', '.join(CLIENT_ROLES)}, not {role!r}")
        if check_name(name) == INSECURE_PRINCIPAL:
            raise Misconfigured(f"clients without a name are called {name}: choose another name")
        self._serial = max(self._wall_ms(), self._serial + 1)
        rank = Role[(role or "writer").upper()]
        key = os.urandom(_KEY_BYTES)
        not_after = ANONYMOUS_ADMIN.not_after
        self.owners[key.hex()] = Principal(name, rank, not_after, key=key, serial=self._serial)
        return key.hex()

    def verify(self, _text: bytes, user: str, _wall_s: int) -> Principal:
        """See `dkv_actors.gateway.admission.Verifier`."""
        return self.owners[user]

    def revocation(self, name: str) -> RawOp:
        """Return the operation that revokes all certificates that `name` has so far."""
        if name == INSECURE_PRINCIPAL or all(each.name != name for each in self.owners.values()):
            raise Misconfigured(f"no client has the name {name!r}: use `cluster.client(name=…)`")
        return "access_revoke", name, self._serial, ANONYMOUS_ADMIN.not_after


def build_grants(owner: Principal, read: Prefixes | None, write: Prefixes | None) -> list[RawOp]:
    """Return the operations that grant these prefixes. Raises `Misconfigured`."""
    if read is None and write is None:
        return []
    if owner.role is Role.ADMIN:
        raise Misconfigured("an admin is never restricted: give a name, and another role")
    grants: list[RawOp] = [
        ("access_grant", owner.name, _prefix(each), is_write)
        for is_write, given in ((False, read), (True, write))
        for each in ([given] if isinstance(given, str | bytes) else given or ())
    ]
    return grants or [("access_remove", owner.name)]


def _prefix(given: object) -> bytes:
    prefix = given.encode() if isinstance(given, str) else given
    most = ClusterLimits().key_bytes_max
    if not isinstance(prefix, bytes) or len(prefix) > most:
        raise Misconfigured(
            f"a prefix is a str or bytes of at most {most} bytes, not {given!r:.80}"
        )
    return prefix
