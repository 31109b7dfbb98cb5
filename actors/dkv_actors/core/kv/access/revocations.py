"""Revocations of certificates and passwords."""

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
