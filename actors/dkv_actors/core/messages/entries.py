"""The entries of the Raft log: their kinds and checksums.

Each entry's checksum (a short BLAKE2b) covers the entry and the previous checksum. Two logs with
the same checksum at an index are therefore identical up to that index. The chain also detects
flipped bits and missing rows, which SQLite's own `integrity_check` does not.

The payloads here create the cluster and set its feature level. Those of the store's entries, which
Raft does not interpret, are in `payloads`.
"""

from enum import IntEnum
from hashlib import blake2b
from typing import NamedTuple

from msgspec import Struct

from dkv._ids import ClusterSeed
from dkv._limits import MIB
from dkv._packing import pack, unpack

CHECKSUM_BYTES = 8
NO_CHECKSUM = bytes(CHECKSUM_BYTES)
MAX_ENTRY_BYTES = 1 * MIB  # A larger request gets an entry of its own.
MAX_COMMANDS_PER_ENTRY = 1_000
# The limit on entry bytes in flight to a follower or to the state machine, and cached in memory.
WINDOW_BYTES = 16 * MIB
ENTRY_HEADER_BYTES = 64  # The overhead per entry that such limits assume.


class EntryKind(IntEnum):
    """The type of an entry. A node exits on an unknown kind, which a newer release has written."""

    GENESIS = 0  # Index 1, term 0: the cluster's identity.
    NOOP = 1  # A new leader's first entry (Raft thesis §6.4).
    INITIAL_CONFIG = 2  # The first configuration: the members that voted in the first election.
    BOOTSTRAPPED = 3  # Every member has acknowledged INITIAL_CONFIG, so clients may be served.
    COMMANDS = 4  # A batch of client requests.
    EXPIRE = 5  # Advances cluster time, so that leases and sessions expire.
    STATE_HASH = 6  # The state hash that a majority of the replicas had at some index.
    CONFIG_CHANGE = 7  # A complete configuration with one member added, removed or changed.


CONFIGURATION_KINDS = (EntryKind.INITIAL_CONFIG, EntryKind.BOOTSTRAPPED, EntryKind.CONFIG_CHANGE)


class Entry(Struct, frozen=True, array_like=True, gc=False):
    """An entry of the Raft log.

    Attributes:
        index: The entry's position in the log, starting at 1.
        term: The term of the leader that created the entry.
        kind: An `EntryKind`, unless a newer release created the entry.
        cluster_time_ms: The cluster's monotonic clock, which each leader continues from the last
            entry. Leases and sessions expire by this clock.
        timestamp_ms: The leader's Unix time.
        payload: The content, whose format depends on `kind`.
        checksum: Covers the other fields and the previous entry's checksum.
    """

    index: int
    term: int
    kind: int
    cluster_time_ms: int
    timestamp_ms: int
    payload: bytes
    checksum: bytes


class LogPosition(NamedTuple):
    """Identifies an entry, which is enough to compare two logs up to its index."""

    index: int
    term: int
    checksum: bytes


def entry_position(entry: Entry) -> LogPosition:
    """Return the index, term and checksum of an entry."""
    return LogPosition(entry.index, entry.term, entry.checksum)


def compute_checksum(
    prev_checksum: bytes,
    index: int,
    term: int,
    kind: int,
    cluster_time_ms: int,
    timestamp_ms: int,
    payload: bytes,
) -> bytes:
    """Compute an entry's checksum from the previous checksum and the other fields of `Entry`."""
    digest = blake2b(prev_checksum, digest_size=CHECKSUM_BYTES)
    digest.update(b"%d,%d,%d,%d,%d;" % (index, term, kind, cluster_time_ms, timestamp_ms))
    digest.update(payload)
    return digest.digest()


def create_entry(
    prev_checksum: bytes,
    index: int,
    term: int,
    kind: int,
    cluster_time_ms: int,
    timestamp_ms: int,
    payload: bytes,
) -> Entry:
    """Create an `Entry` from its fields, chaining its checksum to that of the previous entry."""
    checksum = compute_checksum(
        prev_checksum, index, term, kind, cluster_time_ms, timestamp_ms, payload
    )
    return Entry(
        index=index,
        term=term,
        kind=kind,
        cluster_time_ms=cluster_time_ms,
        timestamp_ms=timestamp_ms,
        payload=payload,
        checksum=checksum,
    )


def is_intact(entry: Entry, prev_checksum: bytes) -> bool:
    """Return whether an entry read from disk matches its checksum.

    SQLite does not enforce column types, so a corrupt row may hold text or NULL in any field. Such
    an entry, or such a `prev_checksum`, gives False.
    """
    integers = (entry.index, entry.term, entry.kind, entry.cluster_time_ms, entry.timestamp_ms)
    blobs = (entry.payload, prev_checksum)
    return (
        all(isinstance(value, int) for value in integers)
        and all(isinstance(value, bytes) for value in blobs)
        and entry.checksum == compute_checksum(prev_checksum, *integers, entry.payload)
    )


def entry_bytes(entry: Entry) -> int:
    """Return the size that an entry counts for in flow control windows and caches."""
    return len(entry.payload) + ENTRY_HEADER_BYTES


def genesis(seed: ClusterSeed) -> Entry:
    """Create a cluster's first entry. Members with equal settings create identical entries."""
    payload = pack((seed.cluster_id(), tuple(seed)))
    return create_entry(
        NO_CHECKSUM,
        index=1,
        term=0,
        kind=EntryKind.GENESIS,
        cluster_time_ms=0,
        timestamp_ms=0,
        payload=payload,
    )


def read_genesis(entry: Entry) -> ClusterSeed:
    """Return the seed in a GENESIS entry."""
    _cluster_id, identity = unpack(entry.payload, use_list=False)
    return ClusterSeed(*identity)


def read_level(payload: bytes) -> int:
    """Return the feature level, which is the first field of BOOTSTRAPPED and CONFIG_CHANGE."""
    feature_level, *_ = unpack(payload, use_list=False)
    return int(feature_level)


def pack_bootstrapped(feature_level: int, nonce: bytes = b"") -> bytes:
    """Pack the payload of a BOOTSTRAPPED entry.

    Args:
        feature_level: The cluster's initial feature level.
        nonce: Random bytes that distinguish the cluster from earlier ones with the same settings.
    """
    return pack((feature_level, nonce))


def read_nonce(payload: bytes) -> bytes:
    """Return the nonce in a BOOTSTRAPPED payload."""
    _feature_level, nonce, *_ = unpack(payload)
    return bytes(nonce)
