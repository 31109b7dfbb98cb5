"""Fuzzing: any input from outside is accepted or refused, and never causes an exception.

The input is raw bytes, valid messages that were cut or flipped, and messages with the right words
and wrong values. What is accepted must then apply without harm, and with the same result on every
replica. `test_fuzz_state.py` gives operations a state with history.
"""

from typing import Any

import msgpack
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from dkv.errors import CODE_BY_NAME
from dkv.limits import INT_MAX, ClusterLimits
from dkv.messages.codec import DecodeError, decode_frame, encode_frame
from dkv.messages.entries import CHECKSUM_BYTES, EntryKind, pack_batch
from dkv.messages.messages import AppendEntries, Envelope, Propose, ReplicatedEntry
from dkv.packing import pack
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.frames import PROTOCOL_VERSION
from dkv.protocol.ops import OPERATIONS, named_arguments
from dkv.protocol.schema import RawOp
from dkv.protocol.txn import RELATIONS, TARGETS
from dkv.protocol.validation import Validator
from dkv.release import CURRENT_RELEASE
from tests.support.gateway_harness import GatewayHarness
from tests.support.replica import unpack_op_responses
from tests.unit.dkv.test_fuzz_state import opened, read

LIMITS = ClusterLimits(key_bytes_max=8, value_bytes_max=16, request_bytes_max=2_000)
CHECKER = Validator(LIMITS, CURRENT_RELEASE.level)

NUMBERS = st.sampled_from((-(2**63), -1, 0, 1, 2, 255, 1_024, INT_MAX, 2**63, 2**64 - 1))
WORDS = st.sampled_from((*OPERATIONS, "key", "value", "", "\0"))
SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    NUMBERS,
    st.floats(),
    st.binary(max_size=20),
    WORDS,
    st.text(max_size=5),
    st.builds(msgpack.ExtType, st.integers(0, 127), st.binary(max_size=8)),
)
ANYTHING = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(WORDS | st.binary(max_size=4), inner, max_size=4)
    ),
    max_leaves=12,
)


GOOD = {
    bytes: st.sampled_from((b"k", b"l", b"\xff\xff", b"", bytes(17))),
    int: NUMBERS,
    str: WORDS,
    bool: st.booleans(),
}


@st.composite
def operations(draw: st.DrawFn) -> list[Any]:
    """An operation with the arguments of its kind, some of another type, too many or too few."""
    often = ["put", "delete", "delete_range", "get", "list", "txn"]
    row = OPERATIONS[draw(st.sampled_from((*OPERATIONS, *often * 4)))]
    found = [row.name if draw(st.integers(0, 9)) else draw(ANYTHING)]
    for argument in row.arguments:
        if not draw(st.integers(0, 9)):
            break
        sound = GOOD[argument.type] | (st.nothing() if argument.required else st.none())
        if argument.name == "body":
            sound = BODIES
        found.append(draw(sound if draw(st.integers(0, 6)) else ANYTHING))
    return found + draw(st.lists(ANYTHING, max_size=draw(st.sampled_from((0, 0, 0, 1)))))


COMPARES = st.tuples(
    st.sampled_from([*TARGETS]), st.sampled_from(RELATIONS), NUMBERS | SCALARS, GOOD[bytes]
)
BRANCHES = st.lists(operations(), max_size=2)
BODIES: st.SearchStrategy[bytes] = st.tuples(
    st.lists(COMPARES | ANYTHING, max_size=1), BRANCHES, BRANCHES
).map(pack)
SMALL = st.integers(0, 3) | NUMBERS
FRAMES = st.one_of(
    st.tuples(
        st.just(PROTOCOL_VERSION),
        st.just(7),
        SMALL,
        SMALL,
        SMALL,
        SMALL,
        st.lists(operations(), max_size=3),
    ).map(msgpack.packb),
    ANYTHING.map(msgpack.packb),
    st.binary(max_size=60),
)


@st.composite
def damaged(draw: st.DrawFn, sound: st.SearchStrategy[bytes]) -> bytes:
    """A valid message that was cut or stretched, or has a changed byte."""
    raw = bytearray(draw(sound))
    for _ in range(draw(st.integers(0, 2))):
        place = draw(st.integers(0, len(raw)))
        raw[place : place + draw(st.integers(0, 3))] = draw(st.binary(max_size=3))
    return bytes(raw)


def enter(front: GatewayHarness, frame: bytes, user: str) -> None:
    """Give the gateway this frame. It is dropped and counted, refused with a code, or accepted."""
    counted = sum(front.counters.as_dict().values())
    front.send_frame(frame, user)
    front.wait(1)
    for told in front.responses:
        assert told.outcome.code == "ok" or told.outcome.code in CODE_BY_NAME
        assert told.outcome.ok or told.outcome.applied == "no"
    dropped = sum(front.counters.as_dict().values()) > counted
    assert dropped or front.responses or front.actor_messages


@settings(max_examples=400)
@given(damaged(FRAMES))
def test_any_frame_is_answered_or_accepted_and_can_be_applied(frame: bytes) -> None:
    front = GatewayHarness(limits=LIMITS)
    enter(front, frame, "insecure")
    replica = opened(LIMITS)
    for msg in front.actor_messages:
        if isinstance(msg, Propose):
            outcome = replica.apply_entry(EntryKind.COMMANDS, pack_batch("n1", 1, 1, msg.requests))
            assert len(outcome.responses) == len(msg.requests)


@settings(max_examples=100)
@given(damaged(FRAMES))
def test_any_frame_of_a_guest_is_answered_or_dropped(frame: bytes) -> None:
    front = GatewayHarness(secure=True, limits=LIMITS)
    enter(front, frame, "key")
    assert front.actor_messages == []


@settings(max_examples=400)
@given(operations())
def test_any_operation_is_sound_or_malformed(found: list[Any]) -> None:
    op = _as_read(found)
    try:
        row = CHECKER.check(op)
    except InvalidRequestError:
        return
    values = named_arguments(op)
    assert values.keys() == {argument.name for argument in row.arguments}
    for argument in row.arguments:
        value = values[argument.name]
        assert type(value) is argument.type or (value is None and not argument.required)


@settings(max_examples=200)
@given(st.lists(operations(), max_size=4))
def test_any_operations_in_the_log_have_the_same_answers_on_every_replica(
    found: list[Any],
) -> None:
    one = opened(LIMITS)
    other = opened(LIMITS)
    ops = _as_read(found)
    assert one.request(*ops) == other.request(*ops)
    assert one.state.meta() == other.state.meta()


@settings(max_examples=100)
@given(operations())
def test_any_sound_read_has_an_answer(found: list[Any]) -> None:
    op = _as_read(found)
    try:
        row = CHECKER.check(op)
    except InvalidRequestError:
        return
    if row.route != "read":
        return
    replica = opened(LIMITS)
    replica.put(b"k", b"v")
    assert unpack_op_responses(read(replica, op))[0].revision in (0, 1)


def _as_read(found: list[Any]) -> RawOp:
    """The value as a node reads it: arrays are tuples."""
    return msgpack.unpackb(msgpack.packb(found), use_list=False, strict_map_key=False)


ENVELOPE = Envelope(bytes(16), bytes(CHECKSUM_BYTES), "n1", 7, 8, 0, 0, bytes(CHECKSUM_BYTES))
FRAME = encode_frame(
    ENVELOPE,
    [AppendEntries(3, 4, 2, bytes(8), (ReplicatedEntry(3, 4, 5, 6, b"payload"),) * 2, 4, 0, 0)],
)


@settings(max_examples=400)
@given(damaged(st.just(FRAME)) | st.binary(max_size=80) | ANYTHING.map(msgpack.packb))
def test_any_frame_of_a_peer_is_a_list_of_letters_or_garbled(frame: bytes) -> None:
    try:
        _envelope, letters = decode_frame(frame)
    except DecodeError:
        return
    assert encode_frame(ENVELOPE, letters)


def test_the_generators_reach_all_kinds_of_operations() -> None:
    """If every generated operation failed the first check, fuzzing would test a single line."""
    reached = set()

    @settings(max_examples=600)
    @given(operations())
    def collect(found: list[Any]) -> None:
        try:
            reached.add(CHECKER.check(_as_read(found)).name)
        except InvalidRequestError as error:
            reached.add(error.code.name)

    # One round can miss a kind: Hypothesis also draws on constants of whatever modules are loaded.
    wanted = {"put", "get", "list", "delete_range", "txn", "BAD_REQUEST", "TOO_LARGE"}
    for number in range(10):
        seed(number)(collect)()
        if reached >= wanted:
            break
    assert reached >= wanted
