"""Encoding and decoding of client requests and replies, including malformed frames."""

import tracemalloc
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv._errors import Code
from dkv._limits import INT_MAX, MAX_OPERATIONS_PER_MESSAGE, MAX_REQUEST_TTL_MS, MIB
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.frames import (
    Reply,
    RequestMessage,
    UnreadableFrameError,
    append_lag,
    pack_message,
    pack_reply,
    read_id,
    read_message,
    read_replies,
)
from dkv_actors.core.kv.response import pack_response

OP = ("get", b"k")
# Protocol version, request id, session, first and lowest sequence number, TTL in ms, operations.
VALID_REQUEST = [3, 7, 1, 2, 3, 4, [["get", b"k"]]]

BOUNDARY_INTEGERS = st.sampled_from(
    (0, 1, 127, 128, 255, 256, 65_535, 65_536, 2**32 - 1, 2**32, INT_MAX)
)


@given(
    BOUNDARY_INTEGERS,
    BOUNDARY_INTEGERS,
    BOUNDARY_INTEGERS,
    BOUNDARY_INTEGERS,
    st.integers(0, MAX_REQUEST_TTL_MS),
)
def test_request_round_trips(
    request_id: int, session: int, first_sequence: int, lowest_sequence: int, ttl_ms: int
) -> None:
    frame = pack_message(request_id, (OP,), session, first_sequence, lowest_sequence, ttl_ms)
    assert read_message(frame) == (
        request_id,
        RequestMessage(request_id, session, first_sequence, lowest_sequence, ttl_ms, (OP,)),
    )
    assert read_id(frame) == request_id


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        b"DKV1\1x",
        b"\x92\x03",
        b"\xdd\xff\xff\xff\xff",
        b"\x91" * 5_000,
        *map(
            msgpack.packb,
            (3, [], [3], [1, *VALID_REQUEST[1:]], [3, -1, *VALID_REQUEST[2:]], {3: 7}),
        ),
        *map(
            msgpack.packb,
            ([3, "7", *VALID_REQUEST[2:]], [3, 2**63, *VALID_REQUEST[2:]], [3, None], ["3", 7]),
        ),
    ],
)
def test_frame_without_valid_version_and_id_is_unreadable(frame: bytes) -> None:
    with pytest.raises(UnreadableFrameError):
        read_message(frame)


@pytest.mark.parametrize(
    "frame",
    [
        msgpack.packb(VALID_REQUEST) + b"\0",
        msgpack.packb(VALID_REQUEST)[:-1],
        msgpack.packb([3, 7, 0, 0, 0, 4, [["put", b"k", msgpack.ExtType(5, b"")]]]),
        msgpack.packb([3, 7, 0, 0, 0, 4, [["put", b"k", {"a": 1}]]]),
        msgpack.packb([3, 7, 0, 0, 0, 4, [OP] * (MAX_OPERATIONS_PER_MESSAGE + 1)]),
    ],
)
def test_malformed_request_is_rejected_with_its_id(frame: bytes) -> None:
    request_id, error = read_message(frame)
    assert request_id == 7
    assert isinstance(error, InvalidRequestError)
    assert error.code is Code.BAD_REQUEST


@pytest.mark.parametrize("index", range(2, 7))
@pytest.mark.parametrize("invalid_value", [None, -1, 2**63, True, "1", b"1", 1.0, []])
def test_request_with_invalid_field_is_rejected_with_its_id(index: int, invalid_value: Any) -> None:
    request_id, error = read_message(
        msgpack.packb([*VALID_REQUEST[:index], invalid_value, *VALID_REQUEST[index + 1 :]])
    )
    assert request_id == 7
    assert isinstance(error, InvalidRequestError)
    assert error.code is Code.BAD_REQUEST


@pytest.mark.parametrize("count", [*range(2, 7), 8])
def test_request_with_wrong_field_count_is_rejected(count: int) -> None:
    _request_id, error = read_message(msgpack.packb([*VALID_REQUEST, 9][:count]))
    assert isinstance(error, InvalidRequestError)


@pytest.mark.parametrize("item", [b"\x90", b"\x91\x90", b"\x91\xc0", b"\x92\xc0\xc0"])
def test_many_small_arrays_are_rejected_with_bounded_memory(item: bytes) -> None:
    # The frame has a valid header, followed by 1,024 arrays of 1,024 items each.
    inner = b"\xdc\x04\x00" + item * 1_024
    frame = b"\x97\x03\x07\0\0\0\x04\xdc\x04\x00" + inner * 1_024
    tracemalloc.start()
    try:
        request_id, error = read_message(frame)
        assert (request_id, type(error)) == (7, InvalidRequestError)
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()


# -- Replies ---------------------------------------------------------------------------------------
RESULTS = st.lists(
    st.none() | BOUNDARY_INTEGERS | st.tuples(st.binary(), BOUNDARY_INTEGERS), max_size=4
).map(tuple)


@given(BOUNDARY_INTEGERS, st.integers(0, 300), BOUNDARY_INTEGERS, RESULTS)
def test_reply_round_trips_with_and_without_lag(
    request_id: int, index: int, revision: int, results: tuple[Any, ...]
) -> None:
    packed = pack_response(revision, results)
    reply = pack_reply(request_id, index, packed)
    reply_with_lag = append_lag(reply, 7)
    expected = Reply(request_id, index, None, revision, results)
    # The prefix is the header of a three-element array, followed by the protocol version.
    assert [*read_replies(b"\x93\x03" + reply + reply_with_lag)] == [
        expected,
        expected._replace(lag_ms=7),
    ]


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        *map(msgpack.packb, (3, [], [1, [7, 0, None, 5, []]], {3: [7, 0, None, 5, []]})),
    ],
)
def test_malformed_frame_yields_no_replies(frame: bytes) -> None:
    assert [*read_replies(frame)] == []


def test_extra_fields_and_malformed_replies_are_ignored() -> None:
    frame = [
        3,
        7,
        [7],
        [7, 0, None, 5, [1], None, False, "later"],
        ["7", 0, None, 5, []],
        [7, 0, None, 5, 1],
    ]
    assert [*read_replies(msgpack.packb(frame))] == [Reply(7, 0, None, 5, (1,))]
