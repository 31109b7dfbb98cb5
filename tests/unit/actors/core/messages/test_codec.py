"""Encoding and decoding of peer messages: round trips, compatibility and malformed frames."""

import tracemalloc
import types
from typing import Any, Literal, get_args, get_origin, get_type_hints

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.msgpack import Ext, encode
from msgspec.structs import astuple, replace

from dkv._ids import CLUSTER_ID_BYTES
from dkv._limits import INT_MAX
from dkv_actors.core.messages.codec import (
    MAX_ARRAY_ITEMS,
    MAX_MESSAGES_PER_FRAME,
    TAGS,
    DecodeError,
    decode_batch,
    decode_frame,
    encode_batch,
    encode_frame,
)
from dkv_actors.core.messages.entries import CHECKSUM_BYTES
from dkv_actors.core.messages.messages import (
    PEER_MESSAGE_TYPES,
    PEER_PROTOCOL_VERSION,
    AppendEntries,
    Array,
    BootstrapBlocked,
    Envelope,
    Propose,
    ReplicatedEntry,
    Uint,
    VoteResponse,
)

MESSAGE_TYPES: list[Any] = sorted(
    PEER_MESSAGE_TYPES.values(), key=lambda message_type: TAGS[message_type]
)
ENVELOPE = Envelope(
    bytes(CLUSTER_ID_BYTES),
    bytes(CHECKSUM_BYTES),
    "n1",
    disk_id=7,
    boot_id=8,
    to_disk_id=0,
    to_boot_id=0,
    bootstrap_checksum=bytes(8),
)
VOTE = VoteResponse(term=3, granted=True)


def strategy_for(hint: Any) -> st.SearchStrategy[Any]:
    """Return a strategy that generates valid values for a type hint."""
    if get_origin(hint) is Array:
        hint = tuple[*get_args(hint), ...]
    if hint is Uint or hint is int:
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
            return st.lists(strategy_for(first), max_size=3).map(tuple)
        return st.tuples(*map(strategy_for, (first, *rest)))
    return st.tuples(*map(strategy_for, get_type_hints(hint).values())).map(lambda v: hint(*v))


def test_every_peer_message_type_has_a_tag() -> None:
    assert len(TAGS) == len(PEER_MESSAGE_TYPES)


@pytest.mark.parametrize(
    "message_type", MESSAGE_TYPES, ids=lambda message_type: message_type.__name__
)
def test_message_round_trips(message_type: type) -> None:
    @settings(max_examples=25)
    @given(strategy_for(message_type))
    def check(msg: Any) -> None:
        envelope, messages = decode_frame(encode_frame(ENVELOPE, [msg, VOTE]))
        assert envelope == ENVELOPE
        assert repr(messages) == repr([msg, VOTE])

    check()


@pytest.mark.ci
@pytest.mark.parametrize(
    "message_type", MESSAGE_TYPES, ids=lambda message_type: message_type.__name__
)
def test_field_of_wrong_type_is_rejected(message_type: type) -> None:
    invalid_values: tuple[Any, ...] = (None, -1, 1.0, 2**63, {}, ("x", 0.5))

    @settings(max_examples=25)
    @given(strategy_for(message_type), st.data())
    def check(msg: Any, data: st.DataObject) -> None:
        index = data.draw(st.integers(0, len(astuple(msg)) - 1))
        fields = list(astuple(msg))
        fields[index] = data.draw(st.sampled_from(invalid_values))
        with pytest.raises(DecodeError):
            decode_frame(
                encode((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), [(TAGS[message_type], *fields)]))
            )

    check()


@pytest.mark.parametrize("tag", [0, 22, 200, 255])
def test_unknown_tag_is_rejected(tag: int) -> None:
    with pytest.raises(DecodeError):
        decode_frame(encode((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), [(tag,)])))


def test_local_message_is_rejected_from_a_peer() -> None:
    msg = BootstrapBlocked("forged")
    assert decode_batch(encode_batch([msg])) == [msg]
    with pytest.raises(DecodeError):
        decode_frame(encode_frame(ENVELOPE, [msg]))


@pytest.mark.parametrize("fields", [(), (1,), (1, 2), (1, 2, 3)])
def test_message_with_missing_or_invalid_fields_is_rejected(fields: tuple[int, ...]) -> None:
    with pytest.raises(DecodeError):
        decode_frame(
            encode((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), [(TAGS[VoteResponse], *fields)]))
        )


@pytest.mark.ci
@pytest.mark.parametrize(
    "message_type", MESSAGE_TYPES, ids=lambda message_type: message_type.__name__
)
def test_fields_that_a_newer_version_adds_are_ignored(message_type: type) -> None:
    @settings(max_examples=25)
    @given(strategy_for(message_type), st.sampled_from([(7,), ("x", None, 0.5), ((1, (b"y",)),)]))
    def check(msg: Any, extra_fields: tuple[Any, ...]) -> None:
        body = [
            (TAGS[message_type], *astuple(msg), *extra_fields),
            (TAGS[VoteResponse], *astuple(VOTE)),
        ]
        _envelope, messages = decode_frame(encode((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), body)))
        assert repr(messages) == repr([msg, VOTE])

    check()


@pytest.mark.ci
@pytest.mark.parametrize(
    "message_type",
    [cls for cls in MESSAGE_TYPES if cls.__struct_defaults__],
    ids=lambda message_type: message_type.__name__,
)
def test_fields_that_an_older_version_does_not_send_have_their_default(message_type: Any) -> None:
    @settings(max_examples=25)
    @given(strategy_for(message_type))
    def check(msg: Any) -> None:
        required_fields = astuple(msg)[: -len(message_type.__struct_defaults__)]
        body = [(TAGS[message_type], *required_fields)]
        _envelope, messages = decode_frame(encode((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), body)))
        assert repr(messages) == repr([message_type(*required_fields)])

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
def test_invalid_envelope_is_rejected(field: str, value: Any) -> None:
    with pytest.raises(DecodeError):
        decode_frame(encode_frame(replace(ENVELOPE, **{field: value}), [VOTE]))


def build_frame(*messages: bytes) -> bytes:
    """Build a frame from messages that are already packed."""
    # Each None is a one-byte placeholder, so that the array header has the right length.
    template: bytes = encode((PEER_PROTOCOL_VERSION, astuple(ENVELOPE), [None] * len(messages)))
    return template[: -len(messages)] + b"".join(messages)


PACKED_VOTE = encode((TAGS[VoteResponse], *astuple(VOTE)))
# The array header announces a fourth element, which the test appends as an unknown field.
EXTENDED_VOTE_PREFIX = b"\x94" + PACKED_VOTE[1:]
# The last field, the list of requests, is cut off for the test to append.
PROPOSE_PREFIX = encode((TAGS[Propose], 1, 1, 1, True, None))[:-1]
HUGE_LENGTH = b"\xff\xff\xff\xff"


def test_frame_may_reach_the_limits() -> None:
    _envelope, messages = decode_frame(build_frame(*[PACKED_VOTE] * MAX_MESSAGES_PER_FRAME))
    assert len(messages) == MAX_MESSAGES_PER_FRAME
    assert decode_frame(build_frame(PROPOSE_PREFIX + encode([b""] * MAX_ARRAY_ITEMS)))


MALICIOUS_FRAMES = {
    "bool for int": build_frame(encode((TAGS[VoteResponse], True, True))),
    "int for bool": build_frame(encode((TAGS[VoteResponse], 1, 1))),
    "str for bytes": build_frame(PROPOSE_PREFIX + encode(["AAAA"])),
    "bytes after the end": build_frame(PACKED_VOTE) + b"\x00",
    "too many messages": build_frame(*[PACKED_VOTE] * (MAX_MESSAGES_PER_FRAME + 1)),
    "long array": build_frame(PROPOSE_PREFIX + encode([b""] * (MAX_ARRAY_ITEMS + 1))),
    "huge declared number of items": build_frame(PROPOSE_PREFIX + b"\xdd" + HUGE_LENGTH),
    "huge declared number of bytes": build_frame(PROPOSE_PREFIX + b"\x91\xc6" + HUGE_LENGTH),
    "huge declared number of fields": build_frame(b"\xdd" + HUGE_LENGTH + PACKED_VOTE[1:]),
    "unknown map": build_frame(EXTENDED_VOTE_PREFIX + encode({"a": 1})),
    "unknown ext": build_frame(EXTENDED_VOTE_PREFIX + encode(Ext(1, b"x"))),
    "unknown long array": build_frame(EXTENDED_VOTE_PREFIX + encode([0] * (MAX_ARRAY_ITEMS + 1))),
    "unknown deep array": build_frame(EXTENDED_VOTE_PREFIX + b"\x91" * 100_000 + b"\x00"),
}


@pytest.mark.parametrize("name", MALICIOUS_FRAMES)
def test_malicious_frame_is_rejected_with_bounded_memory(name: str) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(DecodeError):
            decode_frame(MALICIOUS_FRAMES[name])
        assert tracemalloc.get_traced_memory()[1] < 2**20
    finally:
        tracemalloc.stop()


def test_other_protocol_version_is_rejected() -> None:
    with pytest.raises(DecodeError):
        decode_frame(encode((PEER_PROTOCOL_VERSION + 1, astuple(ENVELOPE), [])))


@given(st.data())
def test_corrupt_frame_is_rejected_or_decodes_to_valid_messages(data: st.DataObject) -> None:
    """Up to three bytes are deleted, inserted or replaced."""
    append = AppendEntries(
        term=3,
        prev_index=4,
        prev_term=2,
        prev_checksum=bytes(8),
        entries=(
            ReplicatedEntry(term=3, kind=4, cluster_time_ms=5, timestamp_ms=6, payload=b"payload"),
        ),
        commit_index=4,
        match_index=0,
        min_match_index=0,
    )
    frame = bytearray(encode_frame(ENVELOPE, [append, VOTE]))
    index = data.draw(st.integers(0, len(frame) - 1))
    frame[index : index + data.draw(st.integers(0, 3))] = data.draw(st.binary(max_size=3))
    try:
        _envelope, messages = decode_frame(bytes(frame))
    except DecodeError:
        return
    for message in messages:
        assert decode_frame(encode_frame(ENVELOPE, [message])) == (ENVELOPE, [message])
