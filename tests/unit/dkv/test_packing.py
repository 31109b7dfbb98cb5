"""msgpack with one exception."""

from contextlib import suppress
from random import Random
from typing import Any

import pytest

from dkv.packing import UnpackError, new_packer, pack, pack_array_header, unpack

VALUE = {"a": [1, -2, 2**63, b"bytes", "text", None, True, 1.5], "b": {}}


def test_a_value_survives() -> None:
    assert unpack(pack(VALUE)) == VALUE


def test_a_packer_and_a_header_make_the_same_bytes_as_pack() -> None:
    packer = new_packer()
    assert [packer(VALUE), packer(VALUE)] == [pack(VALUE)] * 2
    assert pack_array_header(2) + pack("a") + pack(7) == pack(["a", 7])


def test_damaged_bytes_raise_one_exception() -> None:
    dice = Random(1)
    for _ in range(5_000):
        packed = bytearray(pack(VALUE))
        packed[dice.randrange(len(packed))] = dice.randrange(256)
        with suppress(UnpackError):
            unpack(bytes(packed[: dice.randrange(len(packed) + 1)]))


@pytest.mark.parametrize(
    ("raised", "seen"), [(ValueError, UnpackError), (TimeoutError, TimeoutError)]
)
def test_a_hook_may_refuse_but_other_exceptions_pass(raised: Any, seen: Any) -> None:
    """A signal handler of the application may raise one at any time."""

    def refuse(_pairs: Any) -> None:
        raise raised("no maps")

    with pytest.raises(seen, match="no maps"):
        unpack(pack({}), object_hook=refuse)
