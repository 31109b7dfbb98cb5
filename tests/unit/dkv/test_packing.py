"""The msgpack wrapper, which reports all malformed input as `UnpackError`."""

from contextlib import suppress
from random import Random
from typing import Any

import pytest

from dkv._packing import UnpackError, new_packer, pack, pack_array_header, unpack

VALUE = {"a": [1, -2, 2**63, b"bytes", "text", None, True, 1.5], "b": {}}


def test_value_round_trips() -> None:
    assert unpack(pack(VALUE)) == VALUE


def test_reusable_packer_and_array_header_match_pack() -> None:
    packer = new_packer()
    assert [packer(VALUE), packer(VALUE)] == [pack(VALUE)] * 2
    assert pack_array_header(2) + pack("a") + pack(7) == pack(["a", 7])


def test_corrupt_input_raises_only_unpack_error() -> None:
    rng = Random(1)
    for _ in range(5_000):
        packed = bytearray(pack(VALUE))
        packed[rng.randrange(len(packed))] = rng.randrange(256)
        with suppress(UnpackError):
            unpack(bytes(packed[: rng.randrange(len(packed) + 1)]))


@pytest.mark.parametrize(
    ("hook_error", "expected_error"), [(ValueError, UnpackError), (TimeoutError, TimeoutError)]
)
def test_value_error_is_wrapped_but_unrelated_exceptions_propagate(
    hook_error: Any, expected_error: Any
) -> None:
    """An application's signal handler may raise an unrelated exception at any time."""

    def reject_map(_pairs: Any) -> None:
        raise hook_error("no maps")

    with pytest.raises(expected_error, match="no maps"):
        unpack(pack({}), object_hook=reject_map)
