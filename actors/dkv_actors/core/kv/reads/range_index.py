"""An index that finds the watched key ranges affected by a set of changed keys.

Each changed key costs one lookup for all single-key watches, plus one lookup per distinct prefix
length. Every other range costs a binary search over the changed keys. Writes bear this cost, so the
numbers of prefix lengths and of other ranges are limited.
"""

from bisect import bisect_left

from dkv._protocol.ranges import ALL_KEYS, KeyRange, end_of_prefix

# Each changed key is matched against the watched prefixes with one lookup per distinct length.
MAX_WATCHED_PREFIX_LENGTHS = 64
MAX_WATCHED_RANGES = 256  # Each range that is neither a key nor a prefix costs a binary search.


class RangeIndex:
    """A set of key ranges that can be searched by key."""

    def __init__(self) -> None:
        self._single_keys: dict[bytes, KeyRange] = {}
        self._prefixes_by_length: dict[int, dict[bytes, KeyRange]] = {}
        # A dict serves as a set with a deterministic order.
        self._other_ranges: dict[KeyRange, None] = {}

    def add(self, key_range: KeyRange) -> bool:
        """Add a range that is not in the index yet.

        Returns:
            False if the index cannot take more ranges of this kind. `ALL_KEYS` always fits.
        """
        start, end = key_range
        by_length = self._prefixes_by_length
        can_add_prefix = len(start) in by_length or len(by_length) < MAX_WATCHED_PREFIX_LENGTHS
        if end == start + b"\0":
            self._single_keys[start] = key_range
        elif can_add_prefix and end == end_of_prefix(start):
            by_length.setdefault(len(start), {})[start] = key_range
        elif len(self._other_ranges) < MAX_WATCHED_RANGES or key_range == ALL_KEYS:
            self._other_ranges[key_range] = None
        else:
            return False
        return True

    def remove(self, key_range: KeyRange) -> None:
        """Remove a range that is in the index."""
        start, end = key_range
        if key_range in self._other_ranges:
            del self._other_ranges[key_range]
        elif end == start + b"\0":
            del self._single_keys[start]
        else:
            prefixes = self._prefixes_by_length[len(start)]
            del prefixes[start]
            if not prefixes:
                del self._prefixes_by_length[len(start)]

    def containing(self, keys: list[bytes]) -> list[KeyRange]:
        """Return the ranges that contain any of the sorted keys, possibly with duplicates."""
        matches = [self._single_keys[key] for key in keys if key in self._single_keys]
        for length, prefixes in self._prefixes_by_length.items():
            matches += [prefixes[prefix] for key in keys if (prefix := key[:length]) in prefixes]
        for key_range in self._other_ranges:
            if contains_any(key_range, keys):
                matches.append(key_range)
        return matches


def contains_any(key_range: KeyRange, keys: list[bytes]) -> bool:
    """Return whether the range contains any of the sorted keys."""
    start, end = key_range
    index = bisect_left(keys, start)
    return index < len(keys) and (not end or keys[index] < end)
