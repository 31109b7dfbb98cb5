"""Fuzzing: external input is either accepted or rejected, and never crashes a node.

The inputs are random bytes, corrupted valid messages, and well-formed messages with invalid values.
Accepted operations must give the same result on every replica. `test_fuzz_state.py` fuzzes a store
that already has history.
"""

from typing import Any

import msgpack
import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from dkv._errors import CODE_BY_NAME
from dkv._limits import INT_MAX, RequestLimits
from dkv._packing import pack
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.frames import PROTOCOL_VERSION
from dkv._protocol.ops import OPERATIONS, named_arguments
from dkv._protocol.schema import RawOp
from dkv._protocol.txn import RELATIONS, TARGETS
from dkv._protocol.validation import Validator
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.codec import DecodeError, decode_frame, encode_frame
from dkv_actors.core.messages.entries import CHECKSUM_BYTES, EntryKind
from dkv_actors.core.messages.messages import AppendEntries, Envelope, Propose, ReplicatedEntry
from dkv_actors.core.messages.payloads import pack_batch
from tests.support.actors.gateway_harness import GatewayHarness
from tests.support.actors.replica import create_bootstrapped_replica, unpack_op_responses
from tests.unit.fuzz.reads import execute_read

LIMITS = RequestLimits(key_bytes_max=8, value_bytes_max=16)
VALIDATOR = Validator(LIMITS, CURRENT_RELEASE.level)

NUMBERS = st.sampled_from((-(2**63), -1, 0, 1, 2, 255, 1_024, INT_MAX, 2**63, 2**64 - 1))
NAMES = st.sampled_from((*OPERATIONS, "key", "value", "", "\0"))
SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    NUMBERS,
    st.floats(),
    st.binary(max_size=20),
    NAMES,
    st.text(max_size=5),
    st.builds(msgpack.ExtType, st.integers(0, 127), st.binary(max_size=8)),
)
ANYTHING = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(NAMES | st.binary(max_size=4), inner, max_size=4)
    ),
    max_leaves=12,
)


VALUES_BY_TYPE = {
    bytes: st.sampled_from((b"k", b"l", b"\xff\xff", b"", bytes(17))),
    int: NUMBERS,
    str: NAMES,
    bool: st.booleans(),
}


@st.composite
def operations(draw: st.DrawFn) -> list[Any]:
    """Generate an operation whose arguments are sometimes mistyped, missing or too many."""
    common_names = ["put", "delete", "delete_range", "get", "list", "txn"]
    kind = OPERATIONS[draw(st.sampled_from((*OPERATIONS, *common_names * 4)))]
    elements = [kind.name if draw(st.integers(0, 9)) else draw(ANYTHING)]
    for argument in kind.arguments:
        if not draw(st.integers(0, 9)):
            break
        strategy = VALUES_BY_TYPE[argument.type] | (
            st.nothing() if argument.required else st.none()
        )
        if argument.name == "body":
            strategy = BODIES
        elements.append(draw(strategy if draw(st.integers(0, 6)) else ANYTHING))
    return elements + draw(st.lists(ANYTHING, max_size=draw(st.sampled_from((0, 0, 0, 1)))))


COMPARES = st.tuples(
    st.sampled_from([*TARGETS]),
    st.sampled_from([*RELATIONS]),
    NUMBERS | SCALARS,
    VALUES_BY_TYPE[bytes],
)
BRANCHES = st.lists(operations(), max_size=2)
BODIES: st.SearchStrategy[bytes] = st.tuples(
    st.lists(COMPARES | ANYTHING, max_size=1), BRANCHES, BRANCHES
).map(pack)
HEADER_NUMBERS = st.integers(0, 3) | NUMBERS
# A request is (protocol version, id, session id, two sequence numbers, TTL, operations).
FRAMES = st.one_of(
    st.tuples(
        st.just(PROTOCOL_VERSION),
        st.just(7),
        HEADER_NUMBERS,
        HEADER_NUMBERS,
        HEADER_NUMBERS,
        HEADER_NUMBERS,
        st.lists(operations(), max_size=3),
    ).map(msgpack.packb),
    ANYTHING.map(msgpack.packb),
    st.binary(max_size=60),
)


@st.composite
def corrupt(draw: st.DrawFn, strategy: st.SearchStrategy[bytes]) -> bytes:
    """Generate bytes from a strategy, with up to two deletions, insertions or replacements."""
    raw = bytearray(draw(strategy))
    for _ in range(draw(st.integers(0, 2))):
        offset = draw(st.integers(0, len(raw)))
        raw[offset : offset + draw(st.integers(0, 3))] = draw(st.binary(max_size=3))
    return bytes(raw)


def send_and_check(gateway: GatewayHarness, frame: bytes, user: str) -> None:
    """Send a frame, and check that it is accepted, rejected, or dropped and counted.

    `user` is the identity that the ZeroMQ handshake gave the connection.
    """
    initial_count = sum(gateway.counters.as_dict().values())
    gateway.send_frame(frame, user)
    gateway.wait(1)
    for response in gateway.responses:
        assert response.outcome.code == "ok" or response.outcome.code in CODE_BY_NAME
        # An error must state that the operation had no effect.
        assert response.outcome.ok or response.outcome.applied == "no"
    was_dropped = sum(gateway.counters.as_dict().values()) > initial_count
    assert was_dropped or gateway.responses or gateway.actor_messages


@pytest.mark.ci
@settings(max_examples=400)
@given(corrupt(FRAMES))
def test_any_client_frame_is_handled_and_accepted_writes_apply(frame: bytes) -> None:
    gateway = GatewayHarness(limits=LIMITS)
    send_and_check(gateway, frame, "insecure")
    replica = create_bootstrapped_replica(StateLimits(requests=LIMITS))
    for msg in gateway.actor_messages:
        if isinstance(msg, Propose):
            outcome = replica.apply_entry(EntryKind.COMMANDS, pack_batch("n1", 1, 1, msg.requests))
            assert len(outcome.responses) == len(msg.requests)


@pytest.mark.ci
@settings(max_examples=100)
@given(corrupt(FRAMES))
def test_unauthenticated_frame_never_passes_gateway(frame: bytes) -> None:
    gateway = GatewayHarness(secure=True, limits=LIMITS)
    send_and_check(gateway, frame, "key")
    assert gateway.actor_messages == []


@pytest.mark.ci
@settings(max_examples=400)
@given(operations())
def test_validated_operation_has_well_typed_arguments(elements: list[Any]) -> None:
    op = _round_trip(elements)
    try:
        kind = VALIDATOR.parse(op).kind
    except InvalidRequestError:
        return
    values = named_arguments(op)
    assert values.keys() == {argument.name for argument in kind.arguments}
    for argument in kind.arguments:
        value = values[argument.name]
        assert type(value) is argument.type or (value is None and not argument.required)


@pytest.mark.ci
@settings(max_examples=200)
@given(st.lists(operations(), max_size=4))
def test_replicas_respond_identically_to_any_logged_operations(
    elements: list[Any],
) -> None:
    first = create_bootstrapped_replica(StateLimits(requests=LIMITS))
    second = create_bootstrapped_replica(StateLimits(requests=LIMITS))
    ops = _round_trip(elements)
    assert first.request(*ops) == second.request(*ops)
    assert first.state.meta() == second.state.meta()


@pytest.mark.ci
@settings(max_examples=100)
@given(operations())
def test_any_valid_read_gets_response(elements: list[Any]) -> None:
    op = _round_trip(elements)
    try:
        kind = VALIDATOR.parse(op).kind
    except InvalidRequestError:
        return
    if kind.route != "read":
        return
    replica = create_bootstrapped_replica(StateLimits(requests=LIMITS))
    replica.put(b"k", b"v")
    assert unpack_op_responses(execute_read(replica, op))[0].revision <= replica.state.revision


def _round_trip(elements: list[Any]) -> RawOp:
    """Return the value as a node would decode it, with tuples instead of lists."""
    return msgpack.unpackb(msgpack.packb(elements), use_list=False, strict_map_key=False)


# The header of a frame between nodes.
ENVELOPE = Envelope(
    bytes(16),
    bytes(CHECKSUM_BYTES),
    "n1",
    disk_id=7,
    boot_id=8,
    to_disk_id=0,
    to_boot_id=0,
    bootstrap_checksum=bytes(CHECKSUM_BYTES),
)
FRAME = encode_frame(
    ENVELOPE,
    [
        AppendEntries(
            term=3,
            prev_index=4,
            prev_term=2,
            prev_checksum=bytes(8),
            entries=(
                ReplicatedEntry(
                    term=3, kind=4, cluster_time_ms=5, timestamp_ms=6, payload=b"payload"
                ),
            )
            * 2,
            commit_index=4,
            match_index=0,
            min_match_index=0,
        )
    ],
)


@pytest.mark.ci
@settings(max_examples=400)
@given(corrupt(st.just(FRAME)) | st.binary(max_size=80) | ANYTHING.map(msgpack.packb))
def test_peer_frame_decodes_or_raises_decode_error(frame: bytes) -> None:
    try:
        _envelope, messages = decode_frame(frame)
    except DecodeError:
        return
    assert encode_frame(ENVELOPE, messages)


@pytest.mark.ci
def test_generators_reach_all_kinds_of_operations() -> None:
    """If every generated operation failed the first check, fuzzing would test a single line."""
    outcomes = set()

    @settings(max_examples=600)
    @given(operations())
    def collect(elements: list[Any]) -> None:
        try:
            outcomes.add(VALIDATOR.parse(_round_trip(elements)).kind.name)
        except InvalidRequestError as error:
            outcomes.add(error.code.name)

    # One run can miss a kind, because Hypothesis also uses constants from all loaded modules.
    expected = {"put", "get", "list", "delete_range", "txn", "BAD_REQUEST", "TOO_LARGE"}
    for number in range(10):
        seed(number)(collect)()
        if outcomes >= expected:
            break
    assert outcomes >= expected
