"""Revocations of certificates and passwords.

The list has a size limit, and a stolen admin key must not be able to fill it and so escape its own
revocation. Each admin therefore has a few slots beyond the limit. Evicting the oldest revocations
would let the attacker push one out, and discarding those of a revoked admin would undo good ones.

Deleting a revocation takes a newer certificate, which only the CA can issue. Otherwise two stolen
keys could reinstate each other.
"""

from typing import NamedTuple

from dkv._protocol.access import Revocation

# The length of `Access.revocations_id`, which tells it from a `password_id` on the wire.
REVOCATIONS_ID_BYTES = 16


class RevocationId(NamedTuple):
    """The fields that uniquely identify a `Revocation`."""

    name: str
    serial: int
    author: str
    key: bytes


def revocation_id(revocation: Revocation) -> RevocationId:
    """Return the identifier of a revocation within its cluster."""
    return RevocationId(
        revocation.name, revocation.serial, revocation.author, revocation.public_key
    )
