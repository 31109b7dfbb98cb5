"""The entries of the Raft log: their kinds, payloads and checksums.

Each entry's checksum (a short BLAKE2b) covers the entry and the previous checksum. Two logs with
the same checksum at an index are therefore identical up to that index. The chain also detects
flipped bits and missing rows, which SQLite's own `integrity_check` does not.

Most entries hold commands, the write operations of clients. Each node's gateway proposes them in
batches. Other entries manage the cluster. For example, they set its feature level.
"""

from enum import IntEnum
from hashlib import blake2b, sha256
from typing import Any, NamedTuple

from msgspec import Raw, Struct
from msgspec.msgpack import encode

from dkv._ids import INSECURE_PRINCIPAL, ClusterSeed
from dkv._limits import INT_MAX, MIB
from dkv._packing import pack, pack_array_header, unpack, unpack_fast

CHECKSUM_BYTES = 8
NO_CHECKSUM = bytes(CHECKSUM_BYTES)
MAX_ENTRY_BYTES = 1 * MIB  # A larger request gets an entry of its own.
MAX_COMMANDS_PER_ENTRY = 1_000
# The limit on entry bytes in flight to a follower or to the state machine, and cached in memory.
WINDOW_BYTES = 16 * MIB
ENTRY_HEADER_BYTES = 64  # The overhead per entry that such limits assume.
_DIGEST_BYTES = 16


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


class Credential(IntEnum):
    """How a caller has proved its name."""

    CERTIFICATE = 0  # A dkv certificate.
    X509 = 1  # A client certificate on an etcd port.
    PASSWORD = 2
    SHARED = 3  # Any client certificate on an etcd port that has a shared user.
    ANONYMOUS = 4  # None, on an open etcd port.
    TRUSTED = 5  # None is needed: a node, its etcd port, or any client in insecure mode.


# These do not tell who the caller is, and are valid only until authentication is enabled.
ANONYMOUS_CREDENTIALS = (Credential.SHARED, Credential.ANONYMOUS)


class Caller(Struct, frozen=True, array_like=True, gc=False):
    """The authenticated identity behind a request.

    A caller with only a name has just the roles of that user, and counts as revoked if any
    certificate with that name is revoked.

    Attributes:
        name: The user's name.
        role: The built-in role that the credential carries in addition to the user's roles, or "".
        serial: When the certificate or password was created, in Unix milliseconds.
        key: A dkv certificate's 32-byte CURVE key, a password's `password_id`, the
            `Access.revocations_id` that a shared user's certificate has passed, or empty.
        credential: The kind of credential. Compare it with `==`: the log holds a plain integer.
    """

    name: str
    role: str = ""
    serial: int = 0
    key: bytes = b""
    credential: Credential = Credential.CERTIFICATE

    @property
    def credentials(self) -> tuple[str, int, bytes, int]:
        """The fields other than the name, as stored in `Request.caller`."""
        return (self.role, self.serial, self.key, int(self.credential))


# The caller for the node's own requests, and for every client in insecure mode. A revocation covers
# serials up to a number below INT_MAX, so this caller can never be revoked.
TRUSTED_CALLER = Caller(INSECURE_PRINCIPAL, "admin", serial=INT_MAX, credential=Credential.TRUSTED)


class Request(Struct, frozen=True, array_like=True, gc=False):
    """The writes of one client message, as stored in a COMMANDS entry.

    Attributes:
        author: The name of the caller.
        session: The session that deduplicates retries. If it is 0, the next three are unused.
        first_sequence: The sequence number of the first write.
        lowest_sequence: The lowest sequence number that the client may still retry.
        digest: Distinguishes a retry from different writes with the same sequence numbers.
        ops: The operations in the client's wire format. They are not necessarily valid.
        caller: The fields of `Caller` after `name`.
    """

    author: str
    session: int
    first_sequence: int
    lowest_sequence: int
    digest: bytes
    ops: tuple[Any, ...]
    caller: tuple[Any, ...]


_REQUEST_HEADER = pack_array_header(len(Request.__struct_fields__))


def pack_request(
    author: str,
    session: int,
    first_sequence: int,
    lowest_sequence: int,
    ops: tuple[Any, ...],
    caller: Caller = TRUSTED_CALLER,
) -> bytes:
    """Pack a `Request` with the credentials of `caller`, by default the node's own."""
    packed_ops = pack(ops)
    digest = compute_digest(packed_ops) if session else b""
    return join_request(
        author,
        session,
        first_sequence,
        lowest_sequence,
        digest,
        packed_ops,
        pack(caller.credentials),
    )


def compute_digest(packed_ops: bytes) -> bytes:
    """Compute `Request.digest` from the packed operations."""
    return sha256(packed_ops).digest()[:_DIGEST_BYTES]


def join_request(
    author: str,
    session: int,
    first_sequence: int,
    lowest_sequence: int,
    digest: bytes,
    packed_ops: bytes,
    caller: bytes,
) -> bytes:
    """Pack a `Request` whose `ops` and `caller` are already packed."""
    # Appending fields only requires replacing the array's one-byte header.
    fields = encode((author, session, first_sequence, lowest_sequence, digest))[1:]
    return b"".join((_REQUEST_HEADER, fields, packed_ops, caller))


class Batch(Struct, frozen=True, array_like=True, gc=False):
    """The payload of a COMMANDS entry.

    Attributes:
        node: The proposing node. Only its state machine sends the responses to its gateway.
        boot_id: That node's boot id. Responses to batches from before a restart are dropped.
        number: The gateway's number for the batch.
        requests: The requests, in the order in which they are applied.
        quota: The leader's storage quota in bytes. It is omitted if it is 0, which means none.
    """

    node: str
    boot_id: int
    number: int
    requests: tuple[Request, ...]
    quota: int = 0


def pack_batch(
    node: str, boot_id: int, number: int, requests: tuple[bytes, ...], quota: int = 0
) -> bytes:
    """Pack a `Batch` whose requests are already packed."""
    fields = (node, boot_id, number, list(map(Raw, requests)))
    return encode((*fields, quota) if quota else fields)


def read_batch(payload: bytes) -> Batch:
    """Unpack the payload of a COMMANDS entry."""
    node, boot_id, number, requests, *quota = unpack_fast(payload, use_list=False)
    # Fields that a newer release has appended to a request are ignored.
    field_count = len(Request.__struct_fields__)
    known_requests = [Request(*fields[:field_count]) for fields in requests]
    return Batch(node, boot_id, number, tuple(known_requests), *quota)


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


def pack_state_hash(index: int, state_hash: int) -> bytes:
    """Pack the payload of a STATE_HASH entry: the hash that a majority had at `index`."""
    return pack((index, state_hash))


def read_state_hash(payload: bytes) -> tuple[int, int]:
    """Return the index and the state hash in a STATE_HASH payload."""
    index, state_hash = unpack(payload)
    return index, state_hash
