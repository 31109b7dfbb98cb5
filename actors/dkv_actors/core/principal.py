"""The identity of an authenticated client."""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from dkv._ids import ETCD_PORT_NAME, INSECURE_PRINCIPAL
from dkv._packing import pack
from dkv._protocol.schema import BuiltInRole
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Caller, Credential

_NEVER_EXPIRES = 2**62


@dataclass(frozen=True)
class Principal:
    """The owner of a certificate, or a user of the etcd API.

    Attributes:
        name: The name in the certificate, or the user name.
        role: The role that the certificate carries. The access rules hold the user's other roles.
        not_after: When the certificate expires, in Unix seconds.
        is_node: Whether this is a node's certificate, which may only be used to join the cluster.
        key: The certificate's public CURVE key, or the id of the password that a user logged in
            with, or of the revocations that a shared user's certificate has passed.
        certificate: The certificate itself, for nodes only.
        serial: The certificate's serial number, or when a user's credentials were created.
            Both are issue times. Revoking a name rejects its credentials up to a given serial.
        credential: How the principal has proved its name.
        issuer: The public key of the CA that has signed the certificate, if any.
    """

    name: str
    role: BuiltInRole
    not_after: int
    is_node: bool = False
    key: bytes = b""
    certificate: bytes = b""
    serial: int = 0
    credential: Credential = Credential.CERTIFICATE
    issuer: bytes = b""

    @cached_property
    def caller(self) -> Caller:
        """The part of the identity that the state machine needs to check permissions."""
        role = self.role.label if self.role else ""
        return Caller(self.name, role, self.serial, self.key, self.credential)

    @cached_property
    def packed_caller(self) -> bytes:
        """`caller` encoded for a log entry, without the name, which the entry stores separately."""
        return pack(self.caller.credentials)


class KeyHolder(NamedTuple):
    """The principal that has presented a certificate for a key.

    Attributes:
        name: The principal, or "" if it is exempt from the limit on connections per principal.
        is_node: Whether the certificate is a node's.
    """

    name: str
    is_node: bool = False


# The principal of every client when security is disabled. A revocation only covers serials up to a
# given number, and this serial is too high for any revocation to cover.
ANONYMOUS_ADMIN = Principal(
    INSECURE_PRINCIPAL,
    BuiltInRole.ADMIN,
    _NEVER_EXPIRES,
    serial=TRUSTED_CALLER.serial,
    credential=Credential.TRUSTED,
)
# The etcd port. No certificate can have this name.
ETCD_PORT_PRINCIPAL = Principal(
    ETCD_PORT_NAME,
    BuiltInRole.ADMIN,
    _NEVER_EXPIRES,
    serial=TRUSTED_CALLER.serial,
    credential=Credential.TRUSTED,
)
# A client without credentials on an open etcd port. It is denied once authentication is enabled.
ANONYMOUS_ETCD_CLIENT = replace(ETCD_PORT_PRINCIPAL, credential=Credential.ANONYMOUS)
