"""Encode and decode the ZeroMQ frames that clients and nodes exchange.

    client → node      [3, id, session, first_sequence, lowest_sequence, ttl_ms, [operation, …]]
    node → client      [3, [id, op_index, errors, revision, results], …]

docs/protocol.md specifies the fields. The etcd port acts on behalf of etcd users, so it appends
`user`, `serial` and `password_id` to its requests. A witnessed read has `testimonies` after those.

A request may come from an attacker, so decoding it must use bounded memory: maps are forbidden, and
a large frame may contain only a few arrays.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.msgpack import encode

from dkv._errors import RULES, Applied, Code
from dkv._limits import (
    DEFAULT_REQUEST_TTL_MS,
    INT_MAX,
    KIB,
    MAX_MEMBERS,
    MAX_MESSAGE_BYTES,
    MAX_OPERATIONS_PER_MESSAGE,
    MAX_REQUEST_TTL_MS,
    TESTIMONY_BYTES,
)
from dkv._packing import Unpacker, UnpackError, pack, pack_array_header, unpack, unpack_fast
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.schema import RawOp

PROTOCOL_VERSION = 3

# A request's header and the name of its first operation always fit into this many bytes.
_PEEK_BYTES = 96
# Decoding a frame of this size takes a few megabytes at most, whatever the frame contains.
_SMALL_FRAME_BYTES = 64 * KIB
# Besides one array per operation, a request has two: the frame and the list of operations.
_ENVELOPE_ARRAYS = 2
_HEADER_LENGTH = 6  # The number of elements before the list of operations.
_HEADER_MAXIMUMS = {
    "session": INT_MAX,
    "first_sequence": INT_MAX,
    "lowest_sequence": INT_MAX,
    "ttl_ms": MAX_REQUEST_TTL_MS,
}
# The valid numbers of elements after the id: with no user, with a user, with a password id, and
# with testimonies.
_FIELD_COUNTS = (5, 7, 8, 9)
_TESTIMONIES_SIZES = range(0, MAX_MEMBERS * TESTIMONY_BYTES, TESTIMONY_BYTES)

_PACKED_VERSION = pack(PROTOCOL_VERSION)
_REPLY_HEADER = pack_array_header(5)
_REPLY_WITH_LAG_HEADER = pack_array_header(6)
_CONFIRMED_REPLY_HEADER = pack_array_header(7)
_CONFIRMED_REPLY_END = pack(None) + pack(True)
_REQUIRED_REPLY_FIELDS = 5


# -- Requests --------------------------------------------------------------------------------------
class RequestMessage(Struct, frozen=True, array_like=True, gc=False):
    """A client's message.

    Attributes:
        id: Chosen by the client, and repeated in the replies.
        session: The client session that deduplicates these writes, or 0.
        first_sequence: The sequence number of the first operation in the session.
        lowest_sequence: The lowest sequence number that the client may still retry.
        ttl_ms: How long the client waits for the reply.
        ops: The operations, not yet validated.
        user: The user on whose behalf the etcd port sends the message, or "".
        serial: When that user's password or certificate was created, for revocation checks.
        password_id: Identifies the password with which that user logged in. For a shared user, it
            identifies the revocations against which the port has checked the certificate.
        testimonies: The answers that the client expects of its witnesses, concatenated. It discards
            the reply unless they give these answers to questions that it asks now.
    """

    id: int
    session: int
    first_sequence: int
    lowest_sequence: int
    ttl_ms: int
    ops: tuple[RawOp, ...]
    user: str = ""
    serial: int = 0
    password_id: bytes = b""
    testimonies: bytes = b""


class UnreadableFrameError(Exception):
    """A frame does not start with the protocol version and an id, so it cannot get a reply."""


class ArrayLimit:
    """Limits the arrays in one msgpack value. A decoded array takes 30 times its encoded size."""

    def __init__(self, max_arrays: int) -> None:
        self._remaining = max_arrays

    def count_array(self, items: tuple[Any, ...]) -> tuple[Any, ...]:
        """Serve as msgpack's `list_hook`, and raise ValueError when the limit is exceeded."""
        self._remaining -= 1
        if self._remaining < 0:
            raise ValueError("request contains too many arrays")
        return items


def reject_type(*_value: Any) -> None:
    """Serve as msgpack's hook for a type that the protocol forbids, and raise ValueError."""
    raise ValueError("request contains an unsupported MessagePack type")


def pack_message(
    message_id: int,
    ops: tuple[RawOp, ...],
    session: int = 0,
    first_sequence: int = 0,
    lowest_sequence: int = 0,
    ttl_ms: int = DEFAULT_REQUEST_TTL_MS,
    testimonies: bytes = b"",
) -> bytes:
    """Encode a client's frame. See `RequestMessage` for the arguments."""
    fields = PROTOCOL_VERSION, message_id, session, first_sequence, lowest_sequence, ttl_ms, ops
    return pack((*fields, "", 0, b"", testimonies) if testimonies else fields)


def read_message(frame: bytes) -> tuple[int, RequestMessage | InvalidRequestError]:
    """Decode an untrusted frame from a client.

    Returns:
        The message id, and either the message or the error to reply with. A message has at least
        one operation.

    Raises:
        UnreadableFrameError: The frame has no valid version and id.
    """
    list_hook = None
    if len(frame) > _SMALL_FRAME_BYTES:
        max_ops = MAX_OPERATIONS_PER_MESSAGE if len(frame) <= MAX_MESSAGE_BYTES else 1
        list_hook = ArrayLimit(_ENVELOPE_ARRAYS + max_ops).count_array
    try:
        version, message_id, *fields = unpack_fast(
            frame,
            use_list=False,
            list_hook=list_hook,
            max_array_len=MAX_OPERATIONS_PER_MESSAGE,
            max_map_len=0,
            max_ext_len=0,  # Timestamps bypass `ext_hook`.
            ext_hook=reject_type,
        )
    except Exception:  # msgpack raises many unrelated exception types.
        return read_id(frame), _describe_decode_failure(len(frame))
    _check_version_and_id(version, message_id)
    if len(fields) in _FIELD_COUNTS:
        message = RequestMessage(message_id, *fields)
        if _is_well_formed(message):
            return message_id, message
    return message_id, _describe_invalid_fields(fields)


def read_id(frame: bytes) -> int:
    """Decode only the message id of a frame, which may be very large.

    Raises:
        UnreadableFrameError: The frame has no valid version and id.
    """
    unpacker = Unpacker(max_buffer_size=_PEEK_BYTES)
    unpacker.feed(frame[:_PEEK_BYTES])
    try:
        unpacker.read_array_header()
        version = unpacker.unpack()
        message_id: int = unpacker.unpack()
    except Exception as error:
        raise UnreadableFrameError from error
    _check_version_and_id(version, message_id)
    return message_id


def peek_operations(frame: bytes) -> tuple[int, str]:
    """Inspect only the first bytes of an untrusted frame.

    Returns:
        The declared number of operations, clamped to the valid range, and the name of the first
        operation, or "" if the name is unreadable.
    """
    unpacker = Unpacker(max_buffer_size=_PEEK_BYTES)
    unpacker.feed(frame[:_PEEK_BYTES])
    count = 1
    try:
        unpacker.read_array_header()
        for _ in range(_HEADER_LENGTH):
            unpacker.skip()
        count = min(max(unpacker.read_array_header(), 1), MAX_OPERATIONS_PER_MESSAGE)
        unpacker.read_array_header()
        name = unpacker.unpack()
    except Exception:
        return count, ""
    return count, name if type(name) is str else ""


def peek_user(frame: bytes) -> str:
    """Decode only the `user` field of a frame. Return "" if there is none."""
    unpacker = Unpacker(max_buffer_size=len(frame))
    unpacker.feed(frame)
    try:
        unpacker.read_array_header()
        for _ in range(_HEADER_LENGTH + 1):  # Skip the operations too.
            unpacker.skip()
        user = unpacker.unpack()
    except Exception:
        return ""
    return user if type(user) is str else ""


def _check_version_and_id(version: object, message_id: object) -> None:
    if type(message_id) is not int or not 0 <= message_id <= INT_MAX:
        raise UnreadableFrameError
    if version != PROTOCOL_VERSION:
        raise UnreadableFrameError


def _is_well_formed(message: RequestMessage) -> bool:
    return (
        (type(message.session) is int and 0 <= message.session <= INT_MAX)
        and (type(message.first_sequence) is int and 0 <= message.first_sequence <= INT_MAX)
        and (type(message.lowest_sequence) is int and 0 <= message.lowest_sequence <= INT_MAX)
        and (type(message.ttl_ms) is int and 0 <= message.ttl_ms <= MAX_REQUEST_TTL_MS)
        and (type(message.ops) is tuple and len(message.ops) > 0)
        and (type(message.serial) is int and 0 <= message.serial < INT_MAX)
        and type(message.user) is str
        and type(message.password_id) is bytes
        and (type(message.testimonies) is bytes and len(message.testimonies) in _TESTIMONIES_SIZES)
    )


def _describe_decode_failure(frame_size: int) -> InvalidRequestError:
    if frame_size > MAX_MESSAGE_BYTES:
        message = f"a request larger than {MAX_MESSAGE_BYTES} bytes must contain only one operation"
        return InvalidRequestError(Code.TOO_LARGE, message)
    message = (
        "malformed request: expected MessagePack with no maps and at most "
        f"{MAX_OPERATIONS_PER_MESSAGE} operations"
    )
    return InvalidRequestError(Code.BAD_REQUEST, message)


def _describe_invalid_fields(fields: list[Any]) -> InvalidRequestError:
    for (name, maximum), value in zip(_HEADER_MAXIMUMS.items(), fields, strict=False):
        if type(value) is not int or not 0 <= value <= maximum:
            return InvalidRequestError(
                Code.BAD_REQUEST, f"`{name}` must be between 0 and {maximum}"
            )
    match fields:
        case [_, _, _, _, _, _, _, _, bytes(text)] if len(text) not in _TESTIMONIES_SIZES:
            message = f"`testimonies` must hold up to {MAX_MEMBERS - 1} answers of witnesses"
            return InvalidRequestError(Code.BAD_REQUEST, message)
    message = (
        "malformed request: expected "
        "[3, id, session, first_sequence, lowest_sequence, ttl_ms, [operation, …]]"
    )
    return InvalidRequestError(Code.BAD_REQUEST, message)


# -- Replies ---------------------------------------------------------------------------------------
# An error on the wire. It is a map so that later releases can add keys; see `build_error`.
ErrorMap = dict[str, Any]


class Reply(NamedTuple):
    """The reply to consecutive operations of one message.

    Attributes:
        id: The message id.
        op_index: The index of the first of these operations in the message.
        errors: The errors, or None. An error with the key "op_index" belongs to the operation at
            that index, and any other error to the whole message.
        revision: The store's revision when the operations were executed.
        results: One result per operation, which is None if the operation was rejected.
        lag_ms: For serializable reads, the time since the node's last contact with a leader.
        is_confirmed: For a witnessed read, whether the node has not relied on the witnesses.
    """

    id: int
    op_index: int
    errors: tuple[ErrorMap, ...] | None
    revision: int
    results: tuple[Any, ...]
    lag_ms: int | None = None
    is_confirmed: bool = False

    @property
    def is_notice(self) -> bool:
        """Whether this is a progress notice, which only says that the message is still pending."""
        return not self.errors and not self.results


def build_error(code: Code, message: str, applied: Applied, leader: str, **extra: Any) -> ErrorMap:
    """Build an error for a reply.

    Args:
        code: The error code.
        message: What went wrong, or "". `Rule.describe` adds the code's standard advice.
        applied: Whether the request took effect.
        leader: The leader's name, or "" if no leader is known.
        **extra: Keys that only some errors have, such as "op_index".
    """
    # Each error code has a fixed retry policy and a standard piece of advice.
    rule = RULES[code]
    return {
        "code": code.name.lower(),
        "applied": applied,
        "retry": rule.retry,
        "leader": leader,
        "message": rule.describe(message),
        **extra,
    }


def pack_reply(message_id: int, op_index: int, response: bytes) -> bytes:
    """Encode a reply without decoding the results.

    Args:
        message_id: See `Reply.id`.
        op_index: See `Reply.op_index`.
        response: The packed array [errors, revision, results].
    """
    # Short msgpack arrays can be concatenated by replacing their one-byte headers.
    return b"".join((_REPLY_HEADER, encode((message_id, op_index))[1:], memoryview(response)[1:]))


def append_lag(reply: bytes, lag_ms: int | None) -> bytes:
    """Add the field `lag_ms` to a reply that `pack_reply` has encoded."""
    return b"".join((_REPLY_WITH_LAG_HEADER, memoryview(reply)[1:], encode(lag_ms)))


def mark_confirmed(reply: bytes) -> bytes:
    """Add the field `is_confirmed` to a reply that `pack_reply` has encoded."""
    return b"".join((_CONFIRMED_REPLY_HEADER, memoryview(reply)[1:], _CONFIRMED_REPLY_END))


def pack_reply_frame(replies: Sequence[bytes]) -> bytes:
    """Combine encoded replies into one frame."""
    return b"".join((pack_array_header(1 + len(replies)), _PACKED_VERSION, *replies))


def read_replies(frame: bytes) -> list[Reply]:
    """Decode a node's frame. Malformed replies, and fields that later releases add, are ignored."""
    try:
        elements = unpack(frame, use_list=False)
    except UnpackError:
        return []
    if type(elements) is not tuple or not elements or elements[0] != PROTOCOL_VERSION:
        return []
    field_count = len(Reply._fields)
    replies = []
    for fields in elements[1:]:
        if type(fields) is not tuple or len(fields) < _REQUIRED_REPLY_FIELDS:
            continue
        reply = Reply(*fields[:field_count])
        if type(reply.id) is int and type(reply.op_index) is int and type(reply.results) is tuple:
            replies.append(reply)
    return replies
