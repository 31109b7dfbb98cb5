"""Frames between clients and nodes: what is read from them, and that their memory is bounded."""

import tracemalloc
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.errors import Code
from dkv.kv.response import pack_response
from dkv.limits import INT_MAX, MAX_OPERATIONS_PER_MESSAGE, MAX_REQUEST_TTL_MS, MIB
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.frames import (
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

OP = ("get", b"k")
SOUND = [2, 7, 1, 2, 3, 4, [["get", b"k"]]]

numbers = st.sampled_from((0, 1, 127, 128, 255, 256, 65_535, 65_536, 2**32 - 1, 2**32, INT_MAX))


@given(numbers, numbers, numbers, numbers, st.integers(0, MAX_REQUEST_TTL_MS))
def test_a_message_is_read_as_it_was_packed(
    number: int, session: int, first: int, lowest: int, ttl_ms: int
) -> None:
    frame = pack_message(number, (OP,), session, first, lowest, ttl_ms)
    assert read_message(frame) == (
        number,
        RequestMessage(number, session, first, lowest, ttl_ms, (OP,)),
    )
    assert read_id(frame) == number


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        b"DKV1\1x",
        b"\x92\x02",
        b"\xdd\xff\xff\xff\xff",
        b"\x91" * 5_000,
        *map(msgpack.packb, (2, [], [2], [1, *SOUND[1:]], [2, -1, *SOUND[2:]], {2: 7})),
        *map(msgpack.packb, ([2, "7", *SOUND[2:]], [2, 2**63, *SOUND[2:]], [2, None], ["2", 7])),
    ],
)
def test_a_frame_without_a_readable_id_gets_no_answer(frame: bytes) -> None:
    with pytest.raises(UnreadableFrameError):
        read_message(frame)


@pytest.mark.parametrize(
    "frame",
    [
        msgpack.packb(SOUND) + b"\0",
        msgpack.packb(SOUND)[:-1],
        msgpack.packb([2, 7, 0, 0, 0, 4, [["put", b"k", msgpack.ExtType(5, b"")]]]),
        msgpack.packb([2, 7, 0, 0, 0, 4, [["put", b"k", {"a": 1}]]]),
        msgpack.packb([2, 7, 0, 0, 0, 4, [OP] * (MAX_OPERATIONS_PER_MESSAGE + 1)]),
    ],
)
def test_a_frame_that_begins_like_a_message_is_refused_under_its_id(frame: bytes) -> None:
    number, found = read_message(frame)
    assert number == 7
    assert isinstance(found, InvalidRequestError)
    assert found.code is Code.BAD_REQUEST


@pytest.mark.parametrize("place", range(2, 7))
@pytest.mark.parametrize("wrong", [None, -1, 2**63, True, "1", b"1", 1.0, []])
def test_a_message_with_a_wrong_field_is_refused_under_its_id(place: int, wrong: Any) -> None:
    number, found = read_message(msgpack.packb([*SOUND[:place], wrong, *SOUND[place + 1 :]]))
    assert number == 7
    assert isinstance(found, InvalidRequestError)
    assert found.code is Code.BAD_REQUEST


@pytest.mark.parametrize("count", [*range(2, 7), 8])
def test_a_message_has_seven_elements(count: int) -> None:
    _number, found = read_message(msgpack.packb([*SOUND, 9][:count]))
    assert isinstance(found, InvalidRequestError)


@pytest.mark.parametrize("item", [b"\x90", b"\x91\x90", b"\x91\xc0", b"\x92\xc0\xc0"])
def test_megabytes_of_small_arrays_are_refused_without_memory(item: bytes) -> None:
    inner = b"\xdc\x04\x00" + item * 1_024
    frame = b"\x97\x02\x07\0\0\0\x04\xdc\x04\x00" + inner * 1_024
    tracemalloc.start()
    try:
        number, found = read_message(frame)
        assert (number, type(found)) == (7, InvalidRequestError)
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()


# -- replies -------------------------------------------------------------------------------------
results = st.lists(st.none() | numbers | st.tuples(st.binary(), numbers), max_size=4).map(tuple)


@given(numbers, st.integers(0, 300), numbers, results)
def test_a_reply_made_of_a_packed_answer_reads_like_any_other(
    number: int, place: int, revision: int, answers: tuple[Any, ...]
) -> None:
    packed = pack_response(revision, answers)
    plain = pack_reply(number, place, packed)
    old = append_lag(plain, 7)
    expected = Reply(number, place, None, revision, answers)
    assert [*read_replies(b"\x93\x02" + plain + old)] == [expected, expected._replace(lag_ms=7)]


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        *map(msgpack.packb, (2, [], [1, [7, 0, None, 5, []]], {2: [7, 0, None, 5, []]})),
    ],
)
def test_what_is_no_frame_of_a_node_has_no_replies(frame: bytes) -> None:
    assert [*read_replies(frame)] == []


def test_later_elements_of_a_reply_are_ignored_and_what_is_no_reply_is_left_out() -> None:
    frame = [
        2,
        7,
        [7],
        [7, 0, None, 5, [1], None, "later"],
        ["7", 0, None, 5, []],
        [7, 0, None, 5, 1],
    ]
    assert [*read_replies(msgpack.packb(frame))] == [Reply(7, 0, None, 5, (1,))]
