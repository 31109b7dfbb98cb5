"""Converts the letters between nodes to bytes and back. No other module does that.

A frame is a msgpack array: the letter version, the envelope, and each letter as [tag, field, ...].
What another node sends may be hostile: the type of every field and the range of every number are
checked before it becomes a letter.
"""

import types
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Any, get_args, get_origin, get_type_hints

from dkv.ids import CLUSTER_ID_BYTES, is_name
from dkv.letters.entries import CHECK_BYTES, ENTRY_BYTES_MAX
from dkv.letters.messages import APPEND_BYTES_MAX, CATALOGUE, CHUNK_BYTES, LETTER_VERSION, Envelope
from dkv.limits import FRAME_MARGIN_BYTES, INT_MAX, SEQUENCE_WINDOW, TXN_PARTS_MAX, ClusterLimits
from dkv.packing import UNPACK_ERRORS, new, pack, unpack_fast

TAGS: dict[type, int] = {letter: tag for tag, letter in CATALOGUE.items()}
FRAME_LETTERS_MAX = 4_096
SESSION_BYTES_MAX = SEQUENCE_WINDOW * (9 * TXN_PARTS_MAX + 64)  # packed; an int has 9 bytes
_PEER_ARRAY_MAX = 65_536


class Garbled(Exception):
    """A frame from another node is not valid. The argument is the name of the counter for the
    reason."""


def peer_frame_bytes_max(limits: ClusterLimits) -> int:
    """The largest frame that a member may send. libzmq closes the connection after a larger one.

    An Append holds APPEND_BYTES_MAX of entries or one larger entry; an entry holds ENTRY_BYTES_MAX
    of commands or one larger command; a command is a request. A Chunk is larger still: it holds
    CHUNK_BYTES, one more version, and one session.
    """
    largest_entry = max(ENTRY_BYTES_MAX, limits.request_bytes_max) + FRAME_MARGIN_BYTES
    return (
        max(APPEND_BYTES_MAX, largest_entry + CHUNK_BYTES + SESSION_BYTES_MAX)
        + 2 * FRAME_MARGIN_BYTES
    )


def seal(
    envelope: Envelope, letters: Sequence[Any], packer: Callable[[Any], bytes] = pack
) -> bytes:
    """One frame of letters from this node to another. Who seals often passes a `new_packer`."""
    return packer((LETTER_VERSION, envelope, [(TAGS[type(x)], *x) for x in letters]))


def unseal(frame: bytes) -> tuple[Envelope, list[Any]]:
    """Envelope and letters of another node's frame. Raises `Garbled` if anything in it is wrong."""
    try:
        outer = unpack_fast(
            frame, use_list=False, max_array_len=_PEER_ARRAY_MAX, max_map_len=0, max_ext_len=0
        )
    except UNPACK_ERRORS as error:
        raise Garbled("peer_frame_unreadable") from error
    if type(outer) is not tuple or len(outer) != 3 or outer[0] != LETTER_VERSION:
        raise Garbled("peer_letter_version")
    try:
        envelope = _envelope(outer[1])
    except TypeError as error:  # it cannot be hashed for the cache
        raise Garbled("peer_envelope_malformed") from error
    body = outer[2]
    if type(body) is not tuple or len(body) > FRAME_LETTERS_MAX:
        raise Garbled("peer_letters_malformed")
    return envelope, list(map(_peer_letter, body))


@lru_cache(64)
def _envelope(fields: Any) -> Envelope:
    """Check an envelope. The result is cached, because a member sends the same one with every
    frame."""
    if not _ENVELOPE(fields):
        raise Garbled("peer_envelope_malformed")
    envelope = Envelope(*fields)
    if (
        not is_name(envelope.name)
        or not envelope.disk
        or not envelope.boot
        or len(envelope.cluster) != CLUSTER_ID_BYTES
        or len(envelope.genesis) != CHECK_BYTES
        or len(envelope.formed) != CHECK_BYTES
    ):
        raise Garbled("peer_envelope_malformed")
    return envelope


def _peer_letter(fields: object) -> Any:
    if type(fields) is not tuple or not fields or type(fields[0]) is not int:
        raise Garbled("peer_letter_malformed")
    checker = _PEER_CHECKERS.get(fields[0])
    if checker is None:
        raise Garbled("peer_letter_unknown")
    if not checker(fields[1:]):
        return _of_another_version(fields)
    return new(CATALOGUE[fields[0]], fields[1:])  # the checker has counted them


def _of_another_version(fields: tuple[Any, ...]) -> Any:
    """Read a letter of a newer or older version. New fields are added at the end and have a
    default. So extra fields of a newer node are dropped, and fields that an older node lacks get
    their default. If the letter still does not fit, it is malformed."""
    letter: Any = CATALOGUE[fields[0]]
    told = fields[1 : 1 + len(letter._fields)]
    names = letter._fields[len(told) :]
    try:
        found = (*told, *[letter._field_defaults[name] for name in names])
    except KeyError as error:
        raise Garbled("peer_letter_malformed") from error
    if not _PEER_CHECKERS[fields[0]](found):
        raise Garbled("peer_letter_malformed")
    return letter(*found)


# -- checkers: built once from the field types in messages.py --------------------------------
Checker = Callable[[Any], bool]
_PRIMITIVE = {bytes: "bytes", str: "str", bool: "bool"}


def _checker(hints: Iterable[Any]) -> Checker:
    """A function that tells whether a tuple has fields of these types, with numbers from 0 to
    INT_MAX. It is compiled from one expression, as namedtuple does, because it runs for every frame
    of a peer."""
    names: dict[str, Any] = {"INT_MAX": INT_MAX}
    condition = _all_of(tuple(hints), "x", names)
    return eval(f"lambda x: {condition}", names)  # type: ignore[no-any-return]


def _is(hint: Any, x: str, names: dict[str, Any]) -> str:
    """The Python expression that is true if `x` has this type."""
    if hint is int:
        return f"type({x}) is int and 0 <= {x} <= INT_MAX"
    if hint in _PRIMITIVE:
        return f"type({x}) is {_PRIMITIVE[hint]}"
    if isinstance(hint, type) and issubclass(hint, tuple):
        return _all_of(tuple(get_type_hints(hint).values()), x, names)
    if get_origin(hint) is not tuple:
        raise TypeError(f"no checker for {hint}")
    hints = get_args(hint)
    if len(hints) == 2 and isinstance(hints[1], types.EllipsisType):
        each = f"each{len(names)}"
        names[each] = eval(f"lambda y: {_is(hints[0], 'y', names)}", names)
        return f"type({x}) is tuple and all(map({each}, {x}))"
    return _all_of(hints, x, names)


def _all_of(hints: tuple[Any, ...], x: str, names: dict[str, Any]) -> str:
    fields = [_is(hint, f"{x}[{i}]", names) for i, hint in enumerate(hints)]
    return " and ".join([f"type({x}) is tuple and len({x}) == {len(hints)}", *fields])


_ENVELOPE = _checker(get_type_hints(Envelope).values())
_PEER_CHECKERS: dict[int, Checker] = {
    tag: _checker(get_type_hints(letter).values()) for tag, letter in CATALOGUE.items()
}
