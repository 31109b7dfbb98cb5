"""Which of two keys of a member is the newer one. A key that was replaced never counts again.

Whoever has an old key of a member also has its certificate, which stays valid until it ends. But
each certificate of a name has a higher serial than those before. So a key that is not the member's
counts only with a newer certificate than that of the member's key.
"""

from collections.abc import Callable

from dkv.raft.configuration import Configuration, MemberRecord

# Reads the serial in a certificate that was verified before; 0 if there is none.
SerialReader = Callable[[bytes], int]


def no_serial(_certificate: bytes) -> int:
    """For clusters without certificates."""
    return 0


def was_replaced(config: Configuration, stated: MemberRecord, serial_of: SerialReader) -> bool:
    """Whether the key in `stated` is older than another one that this name has, or had when it was
    removed."""
    record = config.record(stated.name)
    if not stated.key or (record is not None and record.key == stated.key):
        return False
    former = [known for known in config.removed if known.name == stated.name]
    others = [known for known in (record, *former) if known is not None and known.key != stated.key]
    serial = serial_of(stated.certificate)
    return any(known.certificate and serial_of(known.certificate) >= serial for known in others)
