"""Revocations of certificates and passwords."""

from typing import NamedTuple

# The length of `Access.revocations_id`, which tells it from a `User.password_id` on the wire.
REVOCATIONS_ID_BYTES = 16


class RevocationId(NamedTuple):
    """The fields that uniquely identify a `Revocation`."""

    name: str
    serial: int
    author: str
    key: bytes


class Revocation(NamedTuple):
    """The revocation of a principal's certificates.

    Attributes:
        name: The principal.
        serial: The highest revoked serial number. A serial is an issue time in Unix milliseconds.
        until: When all the revoked certificates will have expired, in Unix seconds.
        key: A public key whose certificates are revoked regardless of their serial, or empty.
        author: The admin who added the revocation.
        timestamp_ms: When the revocation was added, in Unix milliseconds.
    """

    name: str
    serial: int
    until: int
    key: bytes
    author: str
    timestamp_ms: int

    @property
    def identity(self) -> RevocationId:
        """The identifier of this revocation within its cluster."""
        return RevocationId(self.name, self.serial, self.author, self.key)
