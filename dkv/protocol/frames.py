"""The messages between clients and nodes: one frame each, packed and read here.

    client → node    [2, id, session, first, lowest, ttl_ms, [operation, …]]
    etcd port → node the same, and then the user for whom it acts: name, serial, password id
    node → client    [2, [id, place, errors, revision, results], …]

docs/protocol.md explains the fields. A message may come from an attacker, so its memory is bounded
while it is unpacked: nothing in it is a map, and a large frame has few arrays.
"""

from typing import Any, NamedTuple

from dkv.errors import Code
from dkv.limits import (
    DEFAULT_REQUEST_TTL_MS,
    INT_MAX,
    KIB,
    MAX_MESSAGE_BYTES,
    MAX_OPERATIONS_PER_MESSAGE,
    MAX_REQUEST_TTL_MS,
)
from dkv.packing import Unpacker, UnpackError, new, pack, unpack, unpack_fast
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.schema import RawOp

PROTOCOL_VERSION = 2  # the first element of every frame


class RequestMessage(NamedTuple):
    """A client's message. `first` is the sequence number of its first operation in the session."""

    id: int
    session: int
    first: int
    lowest: int
    ttl_ms: int
    ops: tuple[RawOp, ...]
    user: str = ""
    serial: int = 0
    password_id: bytes = b""


def pack_message(
    number: int,
    ops: tuple[RawOp, ...],
    session: int = 0,
    first: int = 0,
    lowest: int = 0,
    ttl_ms: int = DEFAULT_REQUEST_TTL_MS,
) -> bytes:
    return pack((PROTOCOL_VERSION, number, session, first, lowest, ttl_ms, ops))


class UnreadableFrameError(Exception):
    """A frame does not begin like a message of this protocol, with an id. It gets no answer."""


_PEEK_BYTES = 96  # the numbers of a message, and the name of its first operation, are in these
_SMALL_BYTES = 64 * KIB  # so much of anything takes a few MB at most
# The arrays in a larger frame: the frame, its operations, and each of them.
_ARRAYS_MAX = MAX_OPERATIONS_PER_MESSAGE + 2
_ARRAYS_OF_ONE = 3  # the same with one operation
_FIELDS = (
    ("session", INT_MAX),
    ("first", INT_MAX),
    ("lowest", INT_MAX),
    ("ttl_ms", MAX_REQUEST_TTL_MS),
)


class ArrayLimit:
    """Refuses a large frame with too many arrays, which take 30 times their packed size in
    memory."""

    def __init__(self, arrays_max: int) -> None:
        self._left = arrays_max

    def count_array(self, items: tuple[Any, ...]) -> tuple[Any, ...]:
        self._left -= 1
        if self._left < 0:
            raise ValueError("too many arrays")
        return items


def read_message(frame: bytes) -> tuple[int, RequestMessage | InvalidRequestError]:
    """Read a client's frame: the message's id, and the message or what is wrong with it. Its
    operations are not checked yet, and there is at least one. Raises `UnreadableFrameError`."""
    arrays_max = _ARRAYS_MAX if len(frame) <= MAX_MESSAGE_BYTES else _ARRAYS_OF_ONE
    try:
        found = unpack_fast(
            frame,
            use_list=False,
            list_hook=None if len(frame) <= _SMALL_BYTES else ArrayLimit(arrays_max).count_array,
            max_array_len=MAX_OPERATIONS_PER_MESSAGE,
            max_map_len=0,
            max_ext_len=0,  # timestamps do not pass the hook
            ext_hook=reject_type,
        )
        version, number, *fields = found
    except Exception:  # see `UnpackError`
        return read_id(frame), _why_unreadable(len(frame))
    if version != PROTOCOL_VERSION or type(number) is not int or not 0 <= number <= INT_MAX:
        raise UnreadableFrameError
    if len(fields) == 5:
        fields += ("", 0, b"")
    elif len(fields) == 7:
        fields.append(b"")
    if len(fields) == 8:
        session, first, lowest, ttl_ms, ops, user, serial, password_id = fields
        if (
            type(session) is type(first) is type(lowest) is type(ttl_ms) is type(serial) is int
            and type(user) is str
            and type(password_id) is bytes
            and 0 <= serial < INT_MAX
            and 0 <= session <= INT_MAX
            and 0 <= first <= INT_MAX
            and 0 <= lowest <= INT_MAX
            and 0 <= ttl_ms <= MAX_REQUEST_TTL_MS
            and type(ops) is tuple
            and ops
        ):
            return number, new(RequestMessage, (number, *fields))
    return number, _what_is_wrong(fields)


def _why_unreadable(size: int) -> InvalidRequestError:
    if size > MAX_MESSAGE_BYTES:
        message = f"a message of more than {MAX_MESSAGE_BYTES} bytes has one operation"
        return InvalidRequestError(Code.TOO_LARGE, message)
    message = (
        f"a message is msgpack without maps, of at most {MAX_OPERATIONS_PER_MESSAGE} operations"
    )
    return InvalidRequestError(Code.BAD_REQUEST, message)


def reject_type(*_value: Any) -> None:
    """The hook for types of msgpack that the protocol does not use."""
    raise ValueError("this type is not used")


def read_id(frame: bytes) -> int:
    """Read only the id of a frame, which may be very large. Raises `UnreadableFrameError`."""
    unpacker = Unpacker(max_buffer_size=_PEEK_BYTES)
    unpacker.feed(frame[:_PEEK_BYTES])
    try:
        unpacker.read_array_header()
        version = unpacker.unpack()
        number = unpacker.unpack()
    except Exception as error:
        raise UnreadableFrameError from error
    if version != PROTOCOL_VERSION or type(number) is not int or not 0 <= number <= INT_MAX:
        raise UnreadableFrameError
    return number


def peek_operations(frame: bytes) -> tuple[int, str]:
    """Read only how many operations a frame says it has, from 1 to MAX_OPERATIONS_PER_MESSAGE, and
    the name of the first one, or "". The frame may be anything."""
    unpacker = Unpacker(max_buffer_size=_PEEK_BYTES)
    unpacker.feed(frame[:_PEEK_BYTES])
    count = 1
    try:
        unpacker.read_array_header()
        for _field in range(2 + len(_FIELDS)):  # with the version and the id
            unpacker.skip()
        count = min(max(unpacker.read_array_header(), 1), MAX_OPERATIONS_PER_MESSAGE)
        unpacker.read_array_header()
        name = unpacker.unpack()
        return count, name if type(name) is str else ""
    except Exception:  # see `UnpackError`
        return count, ""


def peek_user(frame: bytes) -> str:
    """Read only the user for whom the etcd port sends a frame; "" if it names none."""
    unpacker = Unpacker(max_buffer_size=len(frame))
    unpacker.feed(frame)
    try:
        unpacker.read_array_header()
        for _field in range(3 + len(_FIELDS)):  # with the version, the id and the operations
            unpacker.skip()
        user = unpacker.unpack()
    except Exception:  # see `UnpackError`
        return ""
    return user if type(user) is str else ""


def _what_is_wrong(fields: list[Any]) -> InvalidRequestError:
    for (name, most), value in zip(_FIELDS, fields, strict=False):
        if type(value) is not int or not 0 <= value <= most:
            return InvalidRequestError(Code.BAD_REQUEST, f"`{name}` must be between 0 and {most}")
    message = "a message is [2, id, session, first, lowest, ttl_ms, [operation, …]]"
    return InvalidRequestError(Code.BAD_REQUEST, message)


class Reply(NamedTuple):
    """The answer to some operations of a message, from `place` on.

    `errors` are maps, None if there are none. A refused operation has None in `results` and an
    error with its `place`. If an error has no `place`, it is that of the whole message. `revision`
    is the store's when this was answered. `lag_ms` is set for serializable reads."""

    id: int
    place: int
    errors: tuple[dict[str, Any], ...] | None
    revision: int
    results: tuple[Any, ...]
    lag_ms: int | None = None


_REPLY_FIELDS = len(Reply._fields)


def read_replies(frame: bytes) -> list[Reply]:
    """Return the replies in a node's frame. What is no reply is left out."""
    try:
        found = unpack(frame, use_list=False)
    except UnpackError:
        return []
    if type(found) is not tuple or not found or found[0] != PROTOCOL_VERSION:
        return []
    replies = []
    for each in found[1:]:
        is_long = type(each) is tuple and len(each) >= _REPLY_FIELDS - 1
        if is_long and type(each[0]) is type(each[1]) is int and type(each[4]) is tuple:
            replies.append(Reply(*each[:_REPLY_FIELDS]))
    return replies
