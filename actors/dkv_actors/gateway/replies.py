"""Packs replies to clients, and puts those of one turn into as few frames as possible.

A reply is the array [id, place, errors, revision, results], and one more element for serializable
reads (`dkv.protocol.frames`). Sending a frame costs the node's thread and the client's as much as
several replies (measured: about 4 us here).
"""

from typing import Any

from dkv.errors import RULES, Applied, Code
from dkv.limits import KIB, take_within_size
from dkv.messages.address import ClientConnection, Outbox
from dkv.packing import new_packer, pack_array_header
from dkv.protocol.frames import PROTOCOL_VERSION
from dkv_actors.gateway.pending import ReplyAddress

_pack = new_packer()
_PROTOCOL = _pack(PROTOCOL_VERSION)
REPLIES_BYTES_MAX = 256 * KIB  # in one frame; a larger reply travels alone
_REPLIES_MAX = 1_000  # in one frame


def answered(reply_to: ReplyAddress, answer: bytes) -> bytes:
    """The reply with an answer that was packed by `dkv.kv.response.pack_response`."""
    return b"\x95%b%b" % (_pack((reply_to.id, reply_to.place))[1:], answer[1:])


def with_lag(reply: bytes, lag_ms: int | None) -> bytes:
    """Make a reply of `answered` the reply to serializable reads."""
    return b"\x96%b%b" % (reply[1:], _pack(lag_ms))


def error(code: Code, message: str, applied: Applied, leader: str, **more: Any) -> dict[str, Any]:
    """An error. `message` says what was wrong; the code's own sentence says what to do. `more` are
    further fields, such as `place`."""
    rule = RULES[code]
    sentence = f"{message}. {rule.message}" if message else rule.message
    return {
        "code": code.name.lower(),
        "applied": applied,
        "retry": rule.retry,
        "leader": leader,
        "words": sentence,
        **more,
    }


def refused(
    reply_to: ReplyAddress,
    errors: list[dict[str, Any]],
    revision: int = 0,
    results: tuple[Any, ...] = (),
) -> bytes:
    """The reply with errors."""
    return _pack((reply_to.id, reply_to.place, errors, revision, results))


def send(replies: dict[bytes, list[bytes]], out: Outbox) -> None:
    """Move the replies of each connection to `out`, in their order. A frame has at most
    REPLIES_BYTES_MAX, or one larger reply."""
    for client, waiting in replies.items():
        to = ClientConnection(routing_id=client)
        while waiting:
            first = waiting[:_REPLIES_MAX]
            if sum(map(len, first)) > REPLIES_BYTES_MAX:
                first = list(take_within_size(REPLIES_BYTES_MAX, first, len))
            frame = b"".join((pack_array_header(1 + len(first)), _PROTOCOL, *first))
            out.append((to, frame))
            del waiting[: len(first)]
    replies.clear()
