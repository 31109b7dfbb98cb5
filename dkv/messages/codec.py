"""Converts the letters between nodes to bytes and back. No other module does that.

A frame is a msgpack array: the letter version, the envelope, and each letter as [tag, field, ...].
What another node sends may be hostile. So msgspec reads it by the field types in messages.py: it
checks every type, the range of every number, and the length of an array before it allocates one.

New fields of a letter go last and have a default. So the extra fields of a newer node are dropped,
and those that an older node lacks get their default.
"""

from collections.abc import Sequence
from functools import lru_cache, reduce
from operator import or_
from types import GenericAlias
from typing import Annotated, Any, Literal, get_args, get_type_hints

from msgspec import NODEFAULT, Meta, defstruct
from msgspec.msgpack import Decoder, encode
from msgspec.structs import astuple

from dkv.ids import CLUSTER_ID_BYTES, is_valid_name
from dkv.limits import FRAME_MARGIN_BYTES, INT_MAX, MAX_TXN_PARTS, SEQUENCE_WINDOW, ClusterLimits
from dkv.messages.entries import CHECKSUM_BYTES, MAX_ENTRY_BYTES
from dkv.messages.messages import (
    CHUNK_BYTES,
    MAX_APPEND_BYTES,
    PEER_MESSAGE_TYPES,
    PEER_PROTOCOL_VERSION,
    Envelope,
)
from dkv.packing import new, unpack

TAGS: dict[type, int] = {msg: tag for tag, msg in PEER_MESSAGE_TYPES.items()}
MAX_MESSAGES_PER_FRAME = 4_096
MAX_ARRAY_ITEMS = 65_536
MAX_SESSION_BYTES = SEQUENCE_WINDOW * (9 * MAX_TXN_PARTS + 64)  # packed; an int has 9 bytes


class DecodeError(Exception):
    """A frame from another node is not valid."""


def max_peer_frame_bytes(limits: ClusterLimits) -> int:
    """The largest frame that a member may send. libzmq closes the connection after a larger one.

    An Append holds MAX_APPEND_BYTES of entries or one larger entry; an entry holds MAX_ENTRY_BYTES
    of commands or one larger command; a command is a request. A Chunk is larger still: it holds
    CHUNK_BYTES, one more version, and one session.
    """
    largest_entry = max(MAX_ENTRY_BYTES, limits.request_bytes_max) + FRAME_MARGIN_BYTES
    return (
        max(MAX_APPEND_BYTES, largest_entry + CHUNK_BYTES + MAX_SESSION_BYTES)
        + 2 * FRAME_MARGIN_BYTES
    )


def encode_frame(envelope: Envelope, letters: Sequence[Any]) -> bytes:
    """One frame of letters from this node to another."""
    return encode((PEER_PROTOCOL_VERSION, envelope, [(TAGS[type(x)], *x) for x in letters]))


def decode_frame(frame: bytes) -> tuple[Envelope, list[Any]]:
    """Envelope and letters of another node's frame. Raises `DecodeError` if anything in it is wrong."""
    try:
        try:
            _version, sender, structs = _decode(frame)
        except ValueError:
            # A newer node may send more fields. They have limits too, but msgspec only skips them.
            unpack(frame, max_array_len=MAX_ARRAY_ITEMS, max_map_len=0, max_ext_len=0)
            _version, sender, structs = _decode_newer(frame)
    except (ValueError, RecursionError) as error:
        raise DecodeError(error) from error
    return _envelope(sender), [new(x.msg, astuple(x)) for x in structs]


@lru_cache(64)
def _envelope(fields: tuple[Any, ...]) -> Envelope:
    """Check an envelope. The result is cached, because a member sends the same one with every
    frame."""
    envelope = Envelope(*fields)
    if (
        not is_valid_name(envelope.name)
        or not envelope.disk_id
        or not envelope.boot_id
        or len(envelope.cluster_id) != CLUSTER_ID_BYTES
        or len(envelope.genesis_checksum) != CHECKSUM_BYTES
        or len(envelope.bootstrap_checksum) != CHECKSUM_BYTES
    ):
        raise DecodeError("the envelope names no valid sender")
    return envelope


def _bounded(hint: Any) -> Any:
    """The type of a field, with a range for each number and a limit for each array."""
    if hint is int:
        return Annotated[int, Meta(ge=0, le=INT_MAX)]
    if not get_args(hint):
        return hint
    inner = GenericAlias(tuple, tuple(map(_bounded, get_args(hint))))
    return Annotated[inner, Meta(max_length=MAX_ARRAY_ITEMS)] if ... in get_args(hint) else inner


def _decoder(*, skips_unknown_fields: bool) -> Decoder[Any]:
    """A decoder of frames. msgspec tells only its own structs apart by a tag, so it reads each
    letter into one with the same fields, whose attribute `msg` is the letter's class."""
    structs = [
        defstruct(
            msg.__name__,
            [
                (name, _bounded(hint), msg._field_defaults.get(name, NODEFAULT))
                for name, hint in get_type_hints(msg).items()
            ],
            namespace={"msg": msg},
            tag=tag,
            array_like=True,
            forbid_unknown_fields=not skips_unknown_fields,
        )
        for tag, msg in PEER_MESSAGE_TYPES.items()
    ]
    envelope = _bounded(GenericAlias(tuple, tuple(get_type_hints(Envelope).values())))
    letters: Any = Annotated[
        GenericAlias(list, reduce(or_, structs)), Meta(max_length=MAX_MESSAGES_PER_FRAME)
    ]
    return Decoder(GenericAlias(tuple, (Literal[PEER_PROTOCOL_VERSION], envelope, letters)))


_decode = _decoder(skips_unknown_fields=False).decode
_decode_newer = _decoder(skips_unknown_fields=True).decode
