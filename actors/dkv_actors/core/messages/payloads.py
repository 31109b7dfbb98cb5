"""The payloads of the store's log entries, which are opaque to Raft.

Most entries hold commands, the write operations of clients. Each node's gateway proposes them in
batches.
"""

from enum import IntEnum
from hashlib import sha256
from typing import Any

from msgspec import Raw, Struct
from msgspec.msgpack import encode

from dkv._ids import INSECURE_PRINCIPAL
from dkv._limits import INT_MAX
from dkv._packing import pack, pack_array_header, unpack, unpack_fast

_DIGEST_BYTES = 16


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


def pack_state_hash(index: int, state_hash: int) -> bytes:
    """Pack the payload of a STATE_HASH entry: the hash that a majority had at `index`."""
    return pack((index, state_hash))


def read_state_hash(payload: bytes) -> tuple[int, int]:
    """Return the index and the state hash in a STATE_HASH payload."""
    index, state_hash = unpack(payload)
    return index, state_hash
