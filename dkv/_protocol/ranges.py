"""Key ranges. A range is the half-open interval [start, end); an empty end means no upper bound."""

from dkv._errors import Code
from dkv._protocol.errors import InvalidRequestError


def end_of_prefix(prefix: bytes) -> bytes:
    """Return the first key after all keys that begin with `prefix`, or b"" if there is none."""
    stem = prefix.rstrip(b"\xff")
    if not stem:
        return b""
    return stem[:-1] + bytes((stem[-1] + 1,))


def check_range(start: bytes, end: bytes) -> None:
    """Raise `InvalidRequestError` if no key can be in the range."""
    if end and end <= start:
        raise InvalidRequestError(
            Code.BAD_REQUEST, "invalid key range: `end` must be greater than `start`"
        )
