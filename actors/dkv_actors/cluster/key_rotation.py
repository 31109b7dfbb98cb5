"""Keeps a member's old key from being accepted again after the key was rotated.

An attacker who has stolen an old key also has its certificate, which stays valid until it expires.
However, each certificate for a name has a higher serial number than the previous one. So a member
may switch to a different key only if that key has a newer certificate.
"""

from collections.abc import Callable

from dkv_actors.raft.configuration import Configuration, MemberRecord

# Returns the serial number of an already verified certificate, or 0 if there is no certificate.
SerialReader = Callable[[bytes], int]


def no_serial(_certificate: bytes) -> int:
    """Return 0. This is the `SerialReader` of clusters without certificates."""
    return 0


def is_key_superseded(
    config: Configuration, claim: MemberRecord, read_serial: SerialReader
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
