"""Tests that the load generator's pre-encoded messages pass the node's decoder."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv._limits import INT_MAX, RequestLimits
from dkv._protocol.frames import RequestMessage, read_message
from dkv._protocol.validation import Validator
from dkv._release import CURRENT_RELEASE
from dkv_services.check.bench.template import build_template, format_key

PREFIX = b"bench/0a1b2c3d/"
NUMBERS = st.integers(1, INT_MAX)


def decode_message(frame: bytes) -> tuple[Any, ...]:
    """Decode and validate a message as a node does, and return its fields."""
    message_id, message = read_message(frame)
    assert isinstance(message, RequestMessage)
    assert message_id == message.id
    for op in message.ops:
        Validator(RequestLimits(), CURRENT_RELEASE.level).parse(op)
    return (
        message.session,
        message.first_sequence,
        message.lowest_sequence,
        message.ttl_ms,
        message.ops,
    )


@given(st.binary(max_size=300), st.lists(st.integers(0, 99_999_999), min_size=1), NUMBERS, NUMBERS)
def test_a_message_of_puts_has_the_expected_fields(
    value: bytes, numbers: list[int], session: int, first_sequence: int
) -> None:
    template = build_template("put", format_key(PREFIX, 1), value=value)
    keys = [format_key(PREFIX, number) for number in numbers]
    fields = decode_message(template.build_message(7, session, first_sequence, 1, 70_000, keys))
    assert fields == (
        session,
        first_sequence,
        1,
        70_000,
        tuple(("put", key, value) for key in keys),
    )


@pytest.mark.parametrize("count", [1, 15, 16, 1024])
def test_get_message_preserves_key_order(count: int) -> None:
    keys = [format_key(PREFIX, number) for number in range(count)]
    linearizable = build_template("get", keys[0]).build_message(7, 0, 0, 0, 5_000, keys)
    assert decode_message(linearizable) == (0, 0, 0, 5_000, tuple(("get", key) for key in keys))
    serializable = build_template("get", keys[0], serializable=True).build_message(
        7, 0, 0, 0, 5_000, keys
    )
    assert decode_message(serializable)[-1] == tuple(("get", key, True) for key in keys)


def test_a_value_that_looks_like_the_key_is_kept() -> None:
    key = format_key(PREFIX, 1)
    template = build_template("put", key, value=key * 3)
    frame = template.build_message(7, 1, 1, 1, 5_000, [format_key(PREFIX, 2)])
    assert decode_message(frame)[-1] == (("put", format_key(PREFIX, 2), key * 3),)
