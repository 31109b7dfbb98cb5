"""Describes the messages between a client and the simulated nodes, for the client's author."""

from typing import Any, NamedTuple

import msgpack

from dkv.protocol.frames import PROTOCOL_VERSION, RequestMessage

_SHOWN = 24  # bytes of a frame


class Note(NamedTuple):
    """What a node received or sent, and when."""

    at_s: float
    node: str
    message: str


def asked(message: RequestMessage, place: int) -> str:
    """Describe an operation that a node received."""
    name, *arguments = message.ops[place]
    shown = "".join(f" {_short(each)}" for each in arguments)
    session = ""
    if message.session:
        sequence = message.first + place
        session = f" session {message.session} sequence {sequence} lowest {message.lowest}"
    return f"got id {message.id}[{place}] {name}{shown} ttl {message.ttl_ms} ms{session}"


def describe_reply(reply: tuple[Any, ...]) -> str:
    """Describe a reply that a node sent."""
    number, place, errors, revision, results, *more = reply
    known = f"said to id {number}[{place}]: revision {revision}, {_short(list(results))}"
    for error in errors or ():
        at = error.get("place")
        where = "" if at is None else f" at {at}"
        how = f"{error['code']}{where}, applied {error['applied']}, retry {error['retry']}"
        known += f"; {how}"
    return known + (f"; and also {more}" if more else "")


def _short(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 2 * _SHOWN else f"{text[: 2 * _SHOWN]}…"


def why_no_message(frames: tuple[bytes, ...]) -> str:
    """Return what is wrong with an invalid message."""
    shown = " ".join(frame[:_SHOWN].hex() or "(empty)" for frame in frames[:5])
    if len(frames) != 1:
        return f"a message of {len(frames)} frames, and not of one: {shown}"
    try:
        found = msgpack.unpackb(frames[0], strict_map_key=False)
    except UnicodeDecodeError:
        return f"a message with a str that is not UTF-8 (keys and values are bin): {shown}"
    except Exception:
        return f"a message that is not msgpack: {shown}"
    if not isinstance(found, list) or found[:1] != [PROTOCOL_VERSION]:
        return f"a message that is no array beginning with {PROTOCOL_VERSION}: {shown}"
    return f"a message whose id is no int from 0 to 2^63-1: {shown}"
