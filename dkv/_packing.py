"""Typed wrappers around the msgpack library, with a single exception for invalid input."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgpack


class UnpackError(ValueError):
    """The input is not exactly one msgpack value within the given limits."""


pack: Callable[[Any], bytes] = msgpack.packb

# This is 0.4 µs faster than `unpack`, but raises any of UNPACK_ERRORS. Use it only on hot paths,
# for trusted input or where the caller handles all of these exceptions.
unpack_fast: Callable[..., Any] = msgpack.unpackb

# A streaming decoder for a sequence of values.
Unpacker: Callable[..., Any] = msgpack.Unpacker

UNPACK_ERRORS: tuple[type[Exception], ...] = (
    ValueError,
    TypeError,
    OverflowError,
    msgpack.UnpackException,
)


def unpack(packed: bytes, **options: Any) -> Any:
    """Decode one msgpack value.

    Args:
        packed: The encoded value.
        **options: Passed to `msgpack.unpackb`.

    Returns:
        The decoded value.

    Raises:
        UnpackError: The input is invalid, or a hook in `options` raised `ValueError`. Unrelated
            exceptions propagate, because they may come from the application's signal handlers.
    """
    try:
        return msgpack.unpackb(packed, **options)
    except UNPACK_ERRORS as error:
        raise UnpackError(str(error)) from error


def new_packer() -> Callable[[Any], bytes]:
    """Return a function like `pack` that reuses its buffer: twice as fast, but not thread-safe."""
    packer: Callable[[Any], bytes] = msgpack.Packer().pack
    return packer


@lru_cache(2_048)
def pack_array_header(count: int) -> bytes:
    """Return the header of an array, to which the caller appends `count` packed values."""
    header: bytes = msgpack.Packer().pack_array_header(count)
    return header
