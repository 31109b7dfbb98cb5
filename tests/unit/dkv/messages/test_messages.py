"""Every letter has its own tag, and is unchanged after encoding and decoding."""

import tracemalloc
import types
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import astuple, replace

from dkv.ids import CLUSTER_ID_BYTES
from dkv.limits import INT_MAX
from dkv.messages.codec import (
    MAX_ARRAY_ITEMS,
    MAX_MESSAGES_PER_FRAME,
    TAGS,
    DecodeError,
    decode_frame,
    encode_frame,
)
from dkv.messages.entries import CHECKSUM_BYTES
from dkv.messages.messages import (
    PEER_MESSAGE_TYPES,
    PEER_PROTOCOL_VERSION,
    AppendEntries,
    Envelope,
    Propose,
    ReplicatedEntry,
    VoteResponse,
)

SEALED: list[Any] = sorted(PEER_MESSAGE_TYPES.values(), key=lambda msg: TAGS[msg])
ENVELOPE = Envelope(bytes(CLUSTER_ID_BYTES), bytes(CHECKSUM_BYTES), "n1", 7, 8, 0, 0, bytes(8))
VOTE = VoteResponse(3, True)


def values(hint: Any) -> st.SearchStrategy[Any]:
    """Generates any value that a field of this type may have."""
    if hint is int:
        return st.integers(0, INT_MAX)
    if hint is bool:
        return st.booleans()
    if hint is bytes:
        return st.binary(max_size=20)
    if hint is str:
        return st.text(max_size=10)
    if get_origin(hint) is Literal:
        return st.sampled_from(get_args(hint))
    if get_origin(hint) is tuple:
        first, *rest = get_args(hint)
        if rest and isinstance(rest[0], types.EllipsisType):
            return st.lists(values(first), max_size=3).map(tuple)
        return st.tuples(*map(values, (first, *rest)))
    return st.tuples(*map(values, get_type_hints(hint).values())).map(lambda v: hint(*v))


def test_every_letter_between_nodes_has_its_own_tag() -> None:
    assert len(TAGS) == len(PEER_MESSAGE_TYPES)


@pytest.mark.parametrize("msg", SEALED, ids=lambda msg: msg.__name__)
def test_a_letter_is_unchanged_between_nodes(msg: type) -> None:
    @settings(max_examples=25)
    @given(values(msg))
    def check(sent: Any) -> None:
        envelope, received = decode_frame(encode_frame(ENVELOPE, [sent, VOTE]))
        assert envelope == ENVELOPE
        assert repr(received) == repr([sent, VOTE])

    check()


@pytest.mark.parametrize("msg", SEALED, ids=lambda msg: msg.__name__)
def test_a_field_of_another_type_is_refused(msg: type) -> None:
    wrong: tuple[Any, ...] = (None, -1, 1.0, 2**63, {}, ("x", 0.5))

    @settings(max_examples=25)
    @given(values(msg), st.data())
    def check(sent: Any, data: st.DataObject) -> None:
        place = data.draw(st.integers(0, len(astuple(sent)) - 1))
        fields = list(astuple(sent))
        fields[place] = data.draw(st.sampled_from(wrong))
        with pytest.raises(DecodeError):
            decode_frame(
                msgpack.packb((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), [(TAGS[msg], *fields)]))
            )

    check()


@pytest.mark.parametrize("tag", [0, 22, 200, 255])
def test_an_unknown_tag_is_refused(tag: int) -> None:
    with pytest.raises(DecodeError):
        decode_frame(msgpack.packb((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), [(tag,)])))


@pytest.mark.parametrize("more", [(), (1,), (1, 2), (1, 2, 3)])
def test_a_letter_without_a_required_field_is_refused(more: tuple[int, ...]) -> None:
    with pytest.raises(DecodeError):
        decode_frame(
            msgpack.packb((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), [(TAGS[VoteResponse], *more)]))
        )


@pytest.mark.parametrize("msg", SEALED, ids=lambda msg: msg.__name__)
def test_fields_that_a_newer_version_adds_are_ignored(msg: type) -> None:
    @settings(max_examples=25)
    @given(values(msg), st.sampled_from([(7,), ("x", None, 0.5), ((1, (b"y",)),)]))
    def check(sent: Any, added: tuple[Any, ...]) -> None:
        body = [(TAGS[msg], *astuple(sent), *added), (TAGS[VoteResponse], *astuple(VOTE))]
        _envelope, received = decode_frame(
            msgpack.packb((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), body))
        )
        assert repr(received) == repr([sent, VOTE])

    check()


@pytest.mark.parametrize(
    "msg", [x for x in SEALED if x.__struct_defaults__], ids=lambda msg: msg.__name__
)
def test_fields_that_an_older_version_does_not_send_have_their_default(msg: Any) -> None:
    @settings(max_examples=25)
    @given(values(msg))
    def check(sent: Any) -> None:
        older = astuple(sent)[: -len(msg.__struct_defaults__)]
        body = [(TAGS[msg], *older)]
        _envelope, received = decode_frame(
            msgpack.packb((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), body))
        )
        assert repr(received) == repr([msg(*older)])

    check()


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("cluster_id", bytes(CLUSTER_ID_BYTES - 1)),
        ("genesis_checksum", bytes(CHECKSUM_BYTES + 1)),
        ("name", "../n1"),
        ("name", "n\x1b[2J"),
        ("name", b"n1"),
        ("disk_id", 0),
        ("boot_id", 0),
        ("boot_id", True),
        ("to_boot_id", False),
        ("to_disk_id", -1),
        ("bootstrap_checksum", b""),
    ],
)
def test_an_envelope_without_a_valid_sender_is_refused(field: str, value: Any) -> None:
    with pytest.raises(DecodeError):
        decode_frame(encode_frame(replace(ENVELOPE, **{field: value}), [VOTE]))


def frame_of(*letters: bytes) -> bytes:
    """A frame with these packed letters."""
    start: bytes = msgpack.packb((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), [None] * len(letters)))
    return start[: -len(letters)] + b"".join(letters)


VOTED = msgpack.packb((TAGS[VoteResponse], *astuple(VOTE)))
VOTED_AND = b"\x94" + VOTED[1:]  # an unknown field follows
PROPOSE = msgpack.packb((TAGS[Propose], 1, 1, 1, True, None))[:-1]  # the requests follow
HUGE = b"\xff\xff\xff\xff"


def test_a_frame_may_reach_the_limits() -> None:
    assert (
        len(decode_frame(frame_of(*[VOTED] * MAX_MESSAGES_PER_FRAME))[1]) == MAX_MESSAGES_PER_FRAME
    )
    assert decode_frame(frame_of(PROPOSE + msgpack.packb([b""] * MAX_ARRAY_ITEMS)))


HOSTILE = {
    "bool for int": frame_of(msgpack.packb((TAGS[VoteResponse], True, True))),
    "int for bool": frame_of(msgpack.packb((TAGS[VoteResponse], 1, 1))),
    "str for bytes": frame_of(PROPOSE + msgpack.packb(["AAAA"])),
    "bytes after the end": frame_of(VOTED) + b"\x00",
    "many letters": frame_of(*[VOTED] * (MAX_MESSAGES_PER_FRAME + 1)),
    "long array": frame_of(PROPOSE + msgpack.packb([b""] * (MAX_ARRAY_ITEMS + 1))),
    "claims items": frame_of(PROPOSE + b"\xdd" + HUGE),
    "claims bytes": frame_of(PROPOSE + b"\x91\xc6" + HUGE),
    "claims fields": frame_of(b"\xdd" + HUGE + VOTED[1:]),
    "unknown map": frame_of(VOTED_AND + msgpack.packb({"a": 1})),
    "unknown ext": frame_of(VOTED_AND + msgpack.packb(msgpack.ExtType(1, b"x"))),
    "unknown long array": frame_of(VOTED_AND + msgpack.packb([0] * (MAX_ARRAY_ITEMS + 1))),
    "unknown deep array": frame_of(VOTED_AND + b"\x91" * 100_000 + b"\x00"),
}


@pytest.mark.parametrize("name", HOSTILE)
def test_a_hostile_frame_is_refused_with_little_memory(name: str) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(DecodeError):
            decode_frame(HOSTILE[name])
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()


def test_a_frame_of_another_letter_version_is_refused() -> None:
    with pytest.raises(DecodeError):
        decode_frame(msgpack.packb((PEER_PROTOCOL_VERSION + 1, astuple(ENVELOPE), [])))


@given(st.data())
def test_a_garbled_frame_is_refused_or_is_another_frame(data: st.DataObject) -> None:
    """After any cut, insertion or flip: `DecodeError`, or letters with valid fields."""
    append = AppendEntries(3, 4, 2, bytes(8), (ReplicatedEntry(3, 4, 5, 6, b"payload"),), 4, 0, 0)
    frame = bytearray(encode_frame(ENVELOPE, [append, VOTE]))
    place = data.draw(st.integers(0, len(frame) - 1))
    frame[place : place + data.draw(st.integers(0, 3))] = data.draw(st.binary(max_size=3))
    try:
        _envelope, letters = decode_frame(bytes(frame))
    except DecodeError:
        return
    for msg in letters:
        assert decode_frame(encode_frame(ENVELOPE, [msg]))[1] == [msg]
