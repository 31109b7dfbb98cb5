"""Formats the traffic of the fake nodes for `dkvctl conformance client --verbose`.

That command tests a client implementation by running it against scripted, fake nodes.
"""

from typing import Any, NamedTuple

import msgpack

from dkv._protocol.frames import PROTOCOL_VERSION, RequestMessage

_PREVIEW_BYTES = 24


class TraceEntry(NamedTuple):
    """What a node received or sent, and when."""

    at_s: float
    node: str
    message: str


def describe_request(message: RequestMessage, index: int) -> str:
    """Describe an operation that a node received."""
    name, *arguments = message.ops[index]
    preview = "".join(f" {_abbreviate(argument)}" for argument in arguments)
    session = ""
    if message.session:
        # A message carries the sequence number of its first operation, and the lowest sequence
        # number that the client may still retry.
        sequence = message.first_sequence + index
        session = f" session {message.session} sequence {sequence} lowest {message.lowest_sequence}"
    return (
        f"received message {message.id}[{index}] {name}{preview} ttl {message.ttl_ms} ms{session}"
    )


def describe_reply(reply: tuple[Any, ...]) -> str:
    """Describe a reply that a node sent."""
    message_id, index, errors, revision, results, *extra = reply
    if not errors and not results:
        return f"sent a progress notice for message {message_id}[{index}]"
    text = (
        f"replied to message {message_id}[{index}]: revision "
        f"{revision}, {_abbreviate(list(results))}"
    )
    for error in errors or ():
        error_index = error.get("op_index")
        where = "" if error_index is None else f" at {error_index}"
        # "applied" says whether the operation took effect, and "retry" whether to send it again.
        details = f"{error['code']}{where}, applied {error['applied']}, retry {error['retry']}"
        text += f"; {details}"
    return text + (f"; extra fields: {extra}" if extra else "")


def _abbreviate(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 2 * _PREVIEW_BYTES else f"{text[: 2 * _PREVIEW_BYTES]}…"


def describe_malformed(frames: tuple[bytes, ...]) -> str:
    """Return what is wrong with an invalid message."""
    preview = " ".join(frame[:_PREVIEW_BYTES].hex() or "(empty)" for frame in frames[:5])
    if len(frames) != 1:
        return f"a message with {len(frames)} frames instead of 1: {preview}"
    try:
        value = msgpack.unpackb(frames[0], strict_map_key=False)
    except UnicodeDecodeError:
        return (
            f"a message with invalid UTF-8 in a str field (keys and values must be bin): {preview}"
        )
    except Exception:
        return f"a message that is not valid msgpack: {preview}"
    if not isinstance(value, list) or value[:1] != [PROTOCOL_VERSION]:
        return (
            "a message that is not an array starting with protocol "
            f"version {PROTOCOL_VERSION}: {preview}"
        )
    return f"a message whose id is not an integer from 0 to 2^63-1: {preview}"
