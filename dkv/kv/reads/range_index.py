"""Finds the watched ranges that contain changed keys.

A key costs one look-up for the ranges of single keys, and one per length of the prefixes. Each
other range costs one search among all keys. The last two are limited, because writes pay for them.
"""

from bisect import bisect_left

from dkv.limits import MAX_WATCHED_PREFIX_LENGTHS, MAX_WATCHED_RANGES
from dkv.protocol.ranges import end_of_prefix

KeyRange = tuple[bytes, bytes]  # from the first key to before the second; b"": without an end
ALL_KEYS: KeyRange = b"", b""  # there is always room for it


class RangeIndex:
    def __init__(self) -> None:
        self._keys: dict[bytes, KeyRange] = {}
        self._prefixes: dict[int, dict[bytes, KeyRange]] = {}  # by length
        self._others: dict[KeyRange, None] = {}

    def add(self, keys: KeyRange) -> bool:
        """Add a range that is not there yet. Returns False if there is no room for its kind."""
        start, end = keys
        has_length = (
            len(start) in self._prefixes or len(self._prefixes) < MAX_WATCHED_PREFIX_LENGTHS
        )
        if end == start + b"\0":
            self._keys[start] = keys
        elif has_length and end == end_of_prefix(start):
            self._prefixes.setdefault(len(start), {})[start] = keys
        elif len(self._others) < MAX_WATCHED_RANGES or keys == ALL_KEYS:
            self._others[keys] = None
        else:
            return False
        return True

    def remove(self, keys: KeyRange) -> None:
        start, end = keys
        if keys in self._others:
            del self._others[keys]
        elif end == start + b"\0":
            del self._keys[start]
        else:
            del self._prefixes[len(start)][start]
            if not self._prefixes[len(start)]:
                del self._prefixes[len(start)]

    def containing(self, keys: list[bytes]) -> list[KeyRange]:
        """Return the ranges that contain any of these sorted keys. Some may be repeated."""
        found = [self._keys[key] for key in keys if key in self._keys]
        for length, prefixes in self._prefixes.items():
            found += [prefixes[start] for key in keys if (start := key[:length]) in prefixes]
        if self._others:
            found += [other for other in self._others if contains_any(other, keys)]
        return found


def contains_any(key_range: KeyRange, keys: list[bytes]) -> bool:
    """Whether one of these sorted keys is in the range."""
    start, end = key_range
    place = bisect_left(keys, start)
    return place < len(keys) and (not end or keys[place] < end)
