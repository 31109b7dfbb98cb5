"""Tests that the golden frames in docs/vectors still decode, and cover every operation.

A failure to decode means that protocol compatibility is broken. Fix the code, not the vector.
"""

from typing import Any

import msgpack
import pytest

from dkv._limits import RequestLimits
from dkv._protocol.frames import Reply, RequestMessage, read_message, read_replies
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.txn import decode_txn, pack_txn
from dkv._protocol.validation import Validator
from dkv._release import CURRENT_RELEASE
from tests.system.conformance.vectors import from_json, load_vectors

VECTORS = {vector["name"]: vector for vectors in load_vectors().values() for vector in vectors}
MESSAGES = [name for name in VECTORS if name.startswith("message: ")]
REPLIES = [name for name in VECTORS if name.startswith("reply: ")]
VALIDATOR = Validator(RequestLimits(), CURRENT_RELEASE.level)


def load_vector(name: str) -> tuple[bytes, Any]:
    """Return a vector's frame and its expected decoding."""
    # "means" holds the decoded frame, which starts with the protocol version.
    return bytes.fromhex(VECTORS[name]["frame"]), from_json(VECTORS[name]["means"])


@pytest.mark.parametrize("name", MESSAGES)
def test_a_node_reads_each_message_as_recorded(name: str) -> None:
    frame, decoded = load_vector(name)
    message_id, message = read_message(frame)
    assert isinstance(message, RequestMessage)
    assert (message_id, message) == (decoded[1], RequestMessage(*decoded[1:]))
    assert [VALIDATOR.parse(op).kind.name for op in message.ops] == [op[0] for op in decoded[6]]
    # A transaction, or a read-only one ("read_txn"), has a separately encoded body.
    for body in [op[1] for op in message.ops if op[0] in ("txn", "read_txn")]:
        assert pack_txn(decode_txn(body, VALIDATOR)) == body


@pytest.mark.parametrize("name", REPLIES)
def test_the_library_reads_each_reply_as_recorded(name: str) -> None:
    frame, decoded = load_vector(name)
    assert list(read_replies(frame)) == [Reply(*reply[:7]) for reply in decoded[1:]]


@pytest.mark.parametrize("name", VECTORS)
def test_each_vector_has_the_shortest_encoding(name: str) -> None:
    frame, decoded = load_vector(name)
    assert msgpack.packb(decoded) == frame


@pytest.mark.parametrize("name", OPERATIONS)
def test_each_operation_has_its_vectors(name: str) -> None:
    missing = {f"message: {name}", f"reply: {name}"} - VECTORS.keys()
    assert not missing, "run `make regenerate`"
