"""The entries of the replicated log, and the checksum chain that reveals damage.

The checksum (a short BLAKE2b) of each entry covers the entry and the checksum before it.
So two logs with the same checksum at an index are equal up to there, and a flipped bit or a missing
row is found. SQLite alone returns such rows, and its `integrity_check` says "ok".
"""

from enum import IntEnum
from hashlib import blake2b, sha256
from typing import Any, NamedTuple

from dkv.ids import INSECURE_PRINCIPAL, ClusterSeed
from dkv.limits import INT_MAX, MIB, ClusterLimits
from dkv.packing import new, pack, pack_array_header, unpack, unpack_fast
from dkv.release import BOOTSTRAP_LEVEL, FEATURE_LEVEL_3

CHECKSUM_BYTES = 8
MAX_ENTRY_BYTES = 1 * MIB  # commands in one entry; a larger command gets its own entry
MAX_COMMANDS_PER_ENTRY = 1_000
WINDOW_BYTES = 16 * MIB  # of entries: on their way to a member or to state.db, and kept in memory
NO_CHECKSUM = bytes(CHECKSUM_BYTES)
ENTRY_HEADER_BYTES = 64  # what an entry counts beside its payload
_DIGEST_BYTES = 16
_SHORT_DIGEST_BYTES = 7  # less than 2^63

# Of the writes of a request: the first bytes of their SHA-256. A gateway of dkv 0.4 writes a short
# digest, as an int, until it learns the cluster's level. So logs and sessions may contain both.
Digest = bytes | int


class EntryKind(IntEnum):
    """What an entry means. A node stops at an unknown kind, because a newer version wrote it."""

    GENESIS = 0  # index 1, term 0: the cluster's seed and the cluster-wide limits
    NOOP = 1  # a new leader's first entry (thesis §6.4)
    INITIAL_CONFIG = 2  # the first configuration: the disks that voted
    BOOTSTRAPPED = 3  # every member has acknowledged FORMED: clients are served
    COMMANDS = 4  # a batch of clients' requests
    EXPIRE = 5  # cluster time has passed: expire what is due
    STATE_HASH = 6  # the state hash that a majority of the replicas had at an index
    CONFIG_CHANGE = 7  # a new configuration, complete, with one member added, removed or changed


# What the client protocol calls each kind, in the response to `tail`.
KIND_LABELS: dict[int, str] = {
    EntryKind.GENESIS: "genesis",
    EntryKind.NOOP: "noop",
    EntryKind.INITIAL_CONFIG: "formed",
    EntryKind.BOOTSTRAPPED: "opened",
    EntryKind.COMMANDS: "commands",
    EntryKind.EXPIRE: "tick",
    EntryKind.STATE_HASH: "agreed",
    EntryKind.CONFIG_CHANGE: "members",
}

CONFIGURATION_KINDS = (
    EntryKind.INITIAL_CONFIG,
    EntryKind.BOOTSTRAPPED,
    EntryKind.CONFIG_CHANGE,
)  # entries that change the configuration


class Entry(NamedTuple):
    """One entry of the log. `tick` is cluster time, `wall` Unix time, both in milliseconds."""

    index: int
    term: int
    kind: int
    cluster_time_ms: int
    wall_ms: int
    payload: bytes
    checksum: bytes


_TYPES = (int, int, int, int, int, bytes, bytes, bytes)  # of an entry, and the checksum before it


class LogPosition(NamedTuple):
    """An entry without its content: enough to compare two logs at this index."""

    index: int
    term: int
    checksum: bytes


def entry_position(entry: Entry) -> LogPosition:
    return LogPosition(entry.index, entry.term, entry.checksum)


def compute_checksum(
    before: bytes, index: int, term: int, kind: int, tick: int, wall: int, payload: bytes
) -> bytes:
    """The checksum of an entry that follows an entry with the checksum `before`."""
    digest = blake2b(before, digest_size=CHECKSUM_BYTES)
    digest.update(b"%d,%d,%d,%d,%d;" % (index, term, kind, tick, wall))
    digest.update(payload)
    return digest.digest()


def create_entry(before: bytes, fields: tuple[int, int, int, int, int, bytes]) -> Entry:
    """The `Entry` with this content (without checksum) that follows an entry with the checksum
    `before`."""
    return new(Entry, (*fields, compute_checksum(before, *fields)))


def is_intact(entry: Entry, before: Any) -> bool:
    """Whether the checksum fits the entry's content and the checksum `before` it. The types are
    checked too: SQLite's columns have none, so a damaged row may hold a text or NULL instead of a
    number."""
    is_typed = all(map(isinstance, (*entry, before), _TYPES))
    return is_typed and entry.checksum == compute_checksum(before, *entry[:6])


def entry_bytes(entry: Entry) -> int:
    """The size of an entry as windows and caches count it."""
    return len(entry.payload) + ENTRY_HEADER_BYTES


def genesis(seed: ClusterSeed, limits: ClusterLimits) -> Entry:
    """The first entry of a cluster. All members that were given the same settings make the same
    bytes."""
    identity = (seed.authority, seed.token, seed.names, seed.salt)
    fields = (seed.cluster_id(), identity, tuple(limits))
    payload = pack((*fields, seed.backup) if seed.backup else fields)
    return create_entry(NO_CHECKSUM, (1, 0, EntryKind.GENESIS, 0, 0, payload))


def read_genesis(entry: Entry) -> tuple[ClusterSeed, ClusterLimits]:
    """Seed and limits from the entry that `genesis` made."""
    _cluster, seed, limits, *backup = unpack(entry.payload, use_list=False)
    return ClusterSeed(*seed, *backup[:1]), ClusterLimits(*limits)


class Caller(NamedTuple):
    """Who asks: name, role, serial and Curve key (32 bytes) of a certificate. A name alone has the
    least rights that it can have, and is revoked if any of its certificates is.

    A user of the etcd port has the role by which the gateway has admitted it, and its serial says
    when its password or X.509 certificate was made. Its `key` is the `User.password_id` with which
    it has logged in, or empty if it has shown a certificate."""

    name: str
    is_admin: bool = False
    serial: int = 0
    key: bytes = b""
    user_role: str = ""


# The node itself, and every client of a cluster without security. No revocation reaches its serial.
NO_CERTIFICATE = Caller(INSECURE_PRINCIPAL, True, INT_MAX)


class Request(NamedTuple):
    """The writes of one client's message, and who sent them (`author`, a certificate name).

    In a session, the writes have the sequence numbers from `first` on, and `digest` tells a retry
    from other writes; without one, all of these are 0. `ops` are operations as clients send them,
    not necessarily valid. `caller` has the fields of `Caller` after the name. A gateway of dkv 0.4
    leaves it out until it learns the cluster's feature level."""

    author: str
    session: int
    first: int
    lowest: int
    digest: Digest
    ops: tuple[Any, ...]
    caller: tuple[Any, ...] = ()


def pack_request(
    author: str,
    session: int,
    first: int,
    lowest: int,
    ops: tuple[Any, ...],
) -> bytes:
    """Pack a `Request` without a caller."""
    packed_ops = pack(ops)
    digest = compute_digest(packed_ops) if session else 0
    return join_request(author, session, first, lowest, digest, packed_ops)


def compute_digest(packed_ops: bytes) -> bytes:
    return sha256(packed_ops).digest()[:_DIGEST_BYTES]


def is_same_digest(one: Digest, other: Digest) -> bool:
    """Whether two digests agree as far as both go. A retry may come through another gateway."""
    return one == other if type(one) is type(other) else _short(one) == _short(other)


def _short(digest: Digest) -> int:
    return int.from_bytes(digest[:_SHORT_DIGEST_BYTES]) if isinstance(digest, bytes) else digest


def join_request(
    author: str,
    session: int,
    first: int,
    lowest: int,
    digest: Digest,
    packed_ops: bytes,
    caller: bytes = b"",
) -> bytes:
    """Make a packed `Request` of its fields, if `ops` and `caller` are packed already."""
    header = pack((author, session, first, lowest, digest))
    return b"%c%b%b%b" % (0x97 if caller else 0x96, header[1:], packed_ops, caller)  # 7 or 6 fields


class Batch(NamedTuple):
    """The payload of COMMANDS: the origin and the requests.

    The origin is (node, boot, number). The state machine of that node passes the results to its
    gateway, and drops those of an earlier boot. The fields of each request are those of `Request`,
    as a plain tuple, because every put on every node is read here."""

    node: str
    boot_id: int
    number: int
    requests: tuple[Any, ...]


def pack_batch(node: str, boot: int, number: int, requests: tuple[bytes, ...]) -> bytes:
    """Pack a `Batch` of packed requests."""
    header = pack((node, boot, number))
    return b"".join((b"\x94", header[1:], pack_array_header(len(requests)), *requests))


def read_batch(payload: bytes) -> Batch:
    return Batch(*unpack_fast(payload, use_list=False))


def read_level(payload: bytes) -> int:
    """The feature level in the payload of OPENED or MEMBERS, which begins with it."""
    level: int = unpack(payload, use_list=False)[0] if payload else BOOTSTRAP_LEVEL
    return level


def pack_bootstrapped(level: int, nonce: bytes = b"") -> bytes:
    """The payload of OPENED: the feature level with which the cluster begins, and its nonce
    (`dkv.kv.incarnation`)."""
    return pack((level, nonce))


def read_nonce(payload: bytes) -> bytes:
    """The nonce in the payload of OPENED; empty if it has none."""
    return unpack(payload)[1] if read_level(payload) >= FEATURE_LEVEL_3 else b""


def pack_state_hash(index: int, state_hash: int) -> bytes:
    """The payload of AGREED: the state hash that a majority of the replicas had at `index`."""
    return pack((index, state_hash))


def read_state_hash(payload: bytes) -> tuple[int, int]:
    """(index, state hash) of an AGREED entry."""
    index, state_hash = unpack(payload)
    return index, state_hash
