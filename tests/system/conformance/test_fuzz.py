"""Fuzzes the gateway's request parser, which must never raise or use excessive CPU or memory.

The inputs are mutations of the golden frames in docs/vectors. Work is counted in lines of Python.
Those miss the work inside msgpack's C code, which shows as allocated memory instead.
"""

import os
import tracemalloc
from collections.abc import Iterator
from itertools import islice
from random import Random

import pytest

from dkv._errors import Code
from dkv._limits import MIB, RequestLimits
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.frames import PROTOCOL_VERSION, pack_message
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.counters import Counters
from dkv_actors.core.limits import MAX_CLIENT_FRAME_BYTES
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.messages import FromClient
from dkv_actors.gateway.admission import Admission, RejectedRequest
from dkv_actors.gateway.requests import PendingRequest
from tests.support.work import count_lines
from tests.system.conformance.vectors import TXN_BODY, load_vectors

SEED = int(os.environ.get("DKV_SEED", "1"))
MAX_LINES = 20_000
MAX_ALLOCATED_BYTES = 10 * MIB
_TIMESTAMP = b"\xd6\xff" + bytes(4)  # msgpack decodes this extension without calling `ext_hook`.
_NOW = Instant(1_000_000, 1_700_000_000_000)
_LIMITS = RequestLimits()
# msgpack fragments that are invalid, declare huge contents, or have boundary lengths.
_EDGE_CASES = (
    b"\xc1",
    b"\xc0",
    b"\xdf\xff\xff\xff\xff",
    b"\xdd\xff\xff\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"\xdb\xff\xff\xff\xff",
    b"\xde\xff\xff",
    b"\xdc\xff\xff",
    b"\xc9\xff\xff\xff\xff\x01",
    b"\x80",
    b"\x90",
    b"\x8f",
    b"\x9f",
    b"\xcf" + b"\xff" * 8,
    b"\xd3\x80" + bytes(7),
    b"\xa0",
    b"\xc4\0",
    b"\xcb\x7f\xf8" + bytes(6),
    b"\xd4\0\0",
    b"\xd9\xff",
    b"\x91" * 64,
    b"\x81\xa1a" * 40,
    b"\x82\xa1a\x01\xa1a\x01",
    b"\x97\x03",
    b"\x97\x01",
    b"",
)


def _load_valid_frames() -> list[bytes]:
    return [bytes.fromhex(vector["frame"]) for file in load_vectors().values() for vector in file]


def generate_mutations(rng: Random, valid_frames: list[bytes]) -> Iterator[bytes]:
    """Yield frames with bytes flipped, truncated, repeated or spliced in.

    Some frames are valid except for a transaction body, in order to reach the transaction parser.
    """
    while True:
        is_body = rng.random() < 0.2
        frame = TXN_BODY if is_body else rng.choice(valid_frames)
        for _ in range(rng.randint(1, 4)):
            frame = _mutate(rng, frame, valid_frames)
        yield pack_message(1, (("txn", frame),)) if is_body else frame


def _mutate(rng: Random, frame: bytes, valid_frames: list[bytes]) -> bytes:
    offset = rng.randint(0, len(frame))
    match rng.randrange(6):
        case 0:
            return frame[:offset]
        case 1:
            return frame[:offset] + rng.randbytes(rng.randint(1, 4)) + frame[offset + 1 :]
        case 2:
            return frame[:offset] + rng.choice(_EDGE_CASES) + frame[offset + rng.randint(0, 3) :]
        case 3:
            return frame[:offset] + frame[max(0, offset - 40) : offset] * rng.randint(2, 60)
        case 4:
            other = rng.choice(valid_frames)
            return frame[:offset] + other[rng.randint(0, len(other)) :]
    flipped = bytes(byte ^ (1 << rng.randrange(8)) for byte in frame[offset : offset + 1])
    return frame[:offset] + flipped + frame[offset + 1 :]


# -- the gateway's admission -----------------------------------------------------------------------
def _reject_certificate(_text: bytes, _user: str, _wall_s: int) -> None:
    raise InvalidRequestError(Code.CERTIFICATE_REFUSED, "unknown")


def _create_admissions() -> list[Admission]:
    """Return a request parser without authentication, and one that rejects every certificate."""
    insecure = Admission(_LIMITS, None, Counters())
    secure = Admission(_LIMITS, _reject_certificate, Counters())
    insecure.set_feature_level(CURRENT_RELEASE.level)
    return [insecure, secure]


def _admit(admission: Admission, frame: bytes) -> None:
    for outcome in admission.admit(FromClient(b"client", "unauthenticated", frame), _NOW):
        assert isinstance(outcome, PendingRequest | RejectedRequest)


def _check_work(admission: Admission, frame: bytes) -> None:
    lines = count_lines(lambda: _admit(admission, frame))
    assert lines <= MAX_LINES, f"{lines:,} lines: {frame.hex()}"[:2_000]


def _check_memory(admission: Admission, frame: bytes) -> None:
    tracemalloc.start()
    try:
        _admit(admission, frame)
        _current, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak <= MAX_ALLOCATED_BYTES, f"{peak:,} bytes: {frame.hex()}"[:2_000]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [20_000, pytest.param(1_000_000, marks=pytest.mark.nightly)])
def test_mutated_frames_are_handled_at_bounded_cost(count: int) -> None:
    insecure, secure = _create_admissions()
    frames = generate_mutations(Random(SEED), _load_valid_frames())
    for number, frame in enumerate(islice(frames, count)):
        admission = insecure if number % 8 else secure
        _check_work(admission, frame)
        _check_memory(admission, frame)


def _large_payloads() -> Iterator[tuple[str, bytes]]:
    """The most expensive contents that fit into the largest frame."""
    size = MAX_CLIENT_FRAME_BYTES - 100
    count = size.to_bytes(4)
    yield "empty maps", b"\xdd" + count + b"\x80" * size
    yield "empty arrays", b"\xdd" + count + b"\x90" * size
    yield "nested arrays", b"\x91" * size
    yield "nested maps", b"\x81\xa0" * (size // 2)
    yield "nils", b"\xdd" + count + b"\xc0" * size
    yield "huge declared length", b"\xdd\xff\xff\xff\xff"
    yield "operations", b"\xdc\xff\xff" + b"\x91\xa3get" * 65_535
    yield "arguments", b"\x91\xdd" + count + b"\xc0" * size
    wide = b"\xdc\x04\x00" + b"\x01" * 1_024
    yield "wide operations", b"\xdc\x04\x00" + wide * 1_024
    yield "arrays in operations", b"\xdc\x04\x00" + (b"\xdc\x04\x00" + b"\x90" * 1_024) * 1_024
    yield "timestamps", (b"\xdc\x04\x00" + _TIMESTAMP * 1_023) * 600
    yield "one text", b"\x91\x92\xa3get\xdb" + (0x160000).to_bytes(4) + b"a" * 0x160000


@pytest.mark.parametrize(
    ("name", "ops"), list(_large_payloads()), ids=[name for name, _ in _large_payloads()]
)
def test_large_frames_have_bounded_cost(name: str, ops: bytes) -> None:
    """The cost of a frame of 4 MiB beyond its own size is bounded."""
    # Send the payload alone, and after a valid request header.
    for frame in (ops, b"\x97\x03\x07\x00\x00\x00\x01" + ops):
        for admission in _create_admissions():
            _check_work(admission, frame)
            _check_memory(admission, frame)


@pytest.mark.parametrize(
    "item", [b"\x80", b"\x90", b"\xc7\0\0", b"\xa2ab", _TIMESTAMP], ids=bytes.hex
)
@pytest.mark.parametrize("width", [128, 1_024])
def test_large_transaction_uses_bounded_memory(item: bytes, width: int) -> None:
    """Each array ends with the next one, so none is ever complete."""
    array = b"\xdc" + width.to_bytes(2) + item * (width - 1)
    frame = pack_message(1, (("txn", array * (MIB // len(array))),))
    admission = _create_admissions()[0]
    _check_memory(admission, frame)


# -- other versions ------------------------------------------------------------------------------
@pytest.mark.parametrize("version", [0, 1, 4, 127])
def test_other_protocol_version_is_dropped_and_counted(version: int) -> None:
    counters = Counters()
    admission = Admission(_LIMITS, None, counters)
    valid_frames = _load_valid_frames()
    for frame in valid_frames:
        other = frame[:1] + bytes((version,)) + frame[2:]
        assert frame[1] == PROTOCOL_VERSION
        assert list(admission.admit(FromClient(b"c", "insecure", other), _NOW)) == []
    assert counters.as_dict() == {"client_messages_malformed": len(valid_frames)}
