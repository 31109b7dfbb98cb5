"""Serializes messages with msgpack, both between nodes and between the actors of one node.

A peer frame is the array `[protocol version, envelope, [message, ...]]`. Peer frames are untrusted,
so msgspec validates them against the annotations in `messages.py`. It checks every type, the range
of every integer, and the length of every array before allocating it. Extra fields from a newer
release are ignored, and fields that an older release omits get their defaults.

Messages between the actors of one node need no envelope, so a batch is simply `[message, ...]`.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache, reduce
from operator import or_
from types import GenericAlias
from typing import Annotated, Literal

from msgspec import Meta, Raw, Struct
from msgspec.msgpack import Decoder, decode, encode

from dkv._ids import CLUSTER_ID_BYTES, is_valid_name
from dkv._limits import MIB
from dkv._packing import unpack
from dkv_actors.core.limits import FRAME_MARGIN_BYTES, MAX_REQUEST_BYTES, MAX_SESSION_CACHE_BYTES
from dkv_actors.core.messages.entries import CHECKSUM_BYTES
from dkv_actors.core.messages.messages import (
    CHUNK_BYTES,
    MAX_ARRAY_ITEMS,
    PEER_MESSAGE_TYPES,
    PEER_PROTOCOL_VERSION,
    Envelope,
    LocalMessage,
    Message,
)

TAGS = {message_type: tag for tag, message_type in PEER_MESSAGE_TYPES.items()}
MAX_MESSAGES_PER_FRAME = 4_096
# The largest size of a client session in a snapshot. The last request may take a session beyond
# its limit.
MAX_SESSION_BYTES = MAX_SESSION_CACHE_BYTES + MIB
# libzmq closes a connection that sends a larger frame. An `AppendEntries` holds MAX_APPEND_BYTES of
# entries or a single larger entry, and the largest entry holds a single request. A snapshot `Chunk`
# can be larger still: it holds CHUNK_BYTES, one more key version, and one session.
MAX_PEER_FRAME_BYTES = MAX_REQUEST_BYTES + CHUNK_BYTES + MAX_SESSION_BYTES + 3 * FRAME_MARGIN_BYTES


class DecodeError(Exception):
    """A frame from another node is invalid."""


def _list_type(message_types: Iterable[type[Message]]) -> GenericAlias:
    """Build the type `list[A | B | ...]`, which msgspec decodes as a tagged union."""
    return GenericAlias(list, reduce(or_, message_types))


def _create_frame_decoder() -> Decoder[tuple[int, Envelope, list[Message]]]:
    messages: object = Annotated[
        _list_type(PEER_MESSAGE_TYPES.values()), Meta(max_length=MAX_MESSAGES_PER_FRAME)
    ]
    return Decoder(GenericAlias(tuple, (Literal[PEER_PROTOCOL_VERSION], Envelope, messages)))


_FRAME_DECODER = _create_frame_decoder()
_BATCH_DECODER: Decoder[list[Message]] = Decoder(
    _list_type([*LocalMessage.__subclasses__(), *PEER_MESSAGE_TYPES.values()])
)


def encode_batch(messages: Sequence[Message]) -> bytes:
    """Encode messages for an actor on this node."""
    return encode(messages)


def decode_batch(frame: bytes) -> list[Message]:
    """Decode the result of `encode_batch`.

    Raises:
        msgspec.ValidationError: A field does not match its annotation. This is a bug in the
            sending actor, which must validate external input before putting it in a message.
    """
    return _BATCH_DECODER.decode(frame)


def encode_frame(envelope: Envelope, messages: Sequence[Message]) -> bytes:
    """Encode a frame for another node.

    Args:
        envelope: The sender and the receiver.
        messages: At most MAX_MESSAGES_PER_FRAME peer messages.
    """
    return encode((PEER_PROTOCOL_VERSION, envelope, messages))


def decode_frame(frame: bytes) -> tuple[Envelope, list[Message]]:
    """Decode and validate a frame from another node.

    Returns:
        The envelope and the messages.

    Raises:
        DecodeError: Any part of the frame is invalid.
    """
    try:
        contents = _FRAME_DECODER.decode(frame)
        # msgspec skips unknown fields without applying size limits to them. If encoding the
        # contents reproduces the frame, nothing was skipped. Otherwise, parse the whole frame again
        # with `unpack`, only to enforce the limits.
        if encode(contents) != frame:
            unpack(frame, max_array_len=MAX_ARRAY_ITEMS, max_map_len=0, max_ext_len=0)
    except (ValueError, RecursionError) as error:
        raise DecodeError(error) from error
    _version, envelope, messages = contents
    return _validate_envelope(envelope), messages


class _Sender(Struct, array_like=True):
    """The fields with which the envelope starts in every version of the protocol."""

    cluster_id: Raw
    genesis_checksum: Raw
    name: str


def describe_version_mismatch(frame: bytes) -> str:
    """Return a log message if a frame has another version of the protocol, or else ""."""
    try:
        version, sender, _messages = decode(frame, type=tuple[int, _Sender, Raw])
    except ValueError, RecursionError:
        return ""
    if version == PEER_PROTOCOL_VERSION or not is_valid_name(sender.name):
        return ""
    age = "an older" if version < PEER_PROTOCOL_VERSION else "a newer"
    return (
        f"ignoring peer {sender.name}: it runs {age} release of dkv (peer protocol {version}, "
        f"expected {PEER_PROTOCOL_VERSION}), which cannot share a cluster with this version; see "
        "docs/operations/upgrade.md"
    )


@lru_cache(64)  # A member sends the same envelope with every frame.
def _validate_envelope(envelope: Envelope) -> Envelope:
    if (
        not is_valid_name(envelope.name)
        or not envelope.disk_id
        or not envelope.boot_id
        or len(envelope.cluster_id) != CLUSTER_ID_BYTES
        or len(envelope.genesis_checksum) != CHECKSUM_BYTES
        or len(envelope.bootstrap_checksum) != CHECKSUM_BYTES
    ):
        raise DecodeError("received a peer message with an invalid sender")
    return envelope
