"""Key ranges. A range is the half-open interval [start, end); an empty end means no upper bound."""

from collections.abc import Iterable
from itertools import takewhile
from operator import eq
from typing import NamedTuple

from dkv._errors import Code
from dkv._protocol.errors import InvalidRequestError


class KeyRange(NamedTuple):
    """A range of keys, whose bounds are bytes.

    Attributes:
        start: Its first key.
        end: The first key after it, or b"" for no upper bound.
    """

    start: bytes
    end: bytes

    @staticmethod
    def under(prefix: bytes) -> KeyRange:
        """Return the range of the keys that begin with a prefix."""
        return KeyRange(prefix, end_of_prefix(prefix))

    @staticmethod
    def only(key: bytes) -> KeyRange:
        """Return the range of a single key."""
        return KeyRange(key, key + b"\0")

    @staticmethod
    def from_etcd(key: bytes, range_end: bytes) -> KeyRange:
        """Convert an etcd range, whose `range_end` is empty for one key, or NUL if unbounded."""
        if range_end == b"\0":
            return KeyRange(key, b"")
        return KeyRange(key, range_end or key + b"\0")

    def contains(self, key: bytes) -> bool:
        """Return whether the key is in the range."""
        return self.start <= key and (key < self.end or not self.end)

    def is_empty(self) -> bool:
        """Return whether no key can be in the range."""
        return not self.contains(self.start)


ALL_KEYS = KeyRange(b"", b"")


def end_of_prefix(prefix: bytes) -> bytes:
    """Return the first key after all keys that begin with `prefix`, or b"" if there is none."""
    stem = prefix.rstrip(b"\xff")
    if not stem:
        return b""
    return stem[:-1] + bytes((stem[-1] + 1,))


def common_start(first: bytes, second: bytes) -> bytes:
    """Return the longest prefix of both keys."""
    return first[: sum(takewhile(bool, map(eq, first, second, strict=False)))]


def find_written_key(
    prefix: bytes, key: bytes, ranges: Iterable[tuple[bytes, bytes]]
) -> bytes | None:
    """Match a write in the log against a prefix.

    Args:
        prefix: The prefix.
        key: The `key` of a `CommandSummary`.
        ranges: Its `ranges`.

    Returns:
        The key under which to list the write, or None if it is outside the prefix. For a range,
        that is its start, which may lie before the prefix.
    """
    if key.startswith(prefix):
        return key
    for start, end in ranges:
        if start.startswith(prefix) or (start < prefix and (not end or prefix < end)):
            return start
    return None


def check_range(start: bytes, end: bytes) -> None:
    """Raise `InvalidRequestError` if no key can be in the range."""
    if end and end <= start:
        raise InvalidRequestError(
            Code.BAD_REQUEST, "invalid key range: `end` must be greater than `start`"
        )


def sequential_key(prefix: bytes, revision: int, change: int, suffix: bytes) -> bytes:
    """Return the key that a sequential put creates as the given change of a revision."""
    return b"%b%016x-%03x%b" % (prefix, revision, change, suffix)
