"""Keeps a member's old key from being accepted again after the key or the CA was rotated.

An attacker who has stolen an old key also has its certificate, which stays valid until it expires.
However, each certificate for a name has a higher serial number than the previous one. So a member
may switch to a different key only if that key has a newer certificate.

A list of replaced keys would do the same, but grow without bound.
"""

from collections.abc import Callable
from typing import NamedTuple

from dkv_actors.core.raft.configuration import Configuration, MemberRecord


class CertificateChecks(NamedTuple):
    """Reads members' certificates. The defaults suit a cluster without certificates.

    Attributes:
        read_serial: Returns a certificate's serial number, or 0 if there is no certificate.
        is_trusted: Returns whether a CA that this node trusts now has signed a certificate.
            Expiry is ignored.
    """

    read_serial: Callable[[bytes], int] = lambda _certificate: 0
    is_trusted: Callable[[bytes], bool] = lambda _certificate: True


def is_key_superseded(
    config: Configuration, claim: MemberRecord, read_serial: Callable[[bytes], int]
) -> bool:
    """Return whether a different key for the same name has an equally new or newer certificate.

    Args:
        config: The configuration. Both its current and its removed members are compared.
        claim: The name, key and certificate to check.
        read_serial: Reads a certificate's serial number.
    """
    member = config.record(claim.name)
    if not claim.key or (member is not None and member.key == claim.key):
        return False
    serial = read_serial(claim.certificate)
    return any(
        read_serial(record.certificate) >= serial
        for record in (*config.records, *config.removed)
        if record.name == claim.name and record.key != claim.key and record.certificate
    )
