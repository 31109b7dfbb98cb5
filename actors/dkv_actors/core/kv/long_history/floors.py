"""Where the long history of each range of keys begins."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from typing import NamedTuple
from zlib import crc32

from msgspec import DecodeError
from msgspec.msgpack import Decoder

from dkv._packing import pack
from dkv._protocol.long_history import MAX_BOUND_BYTES, Cut, Floor


class Floors(NamedTuple):
    """A step function over all keys, as parallel sequences.

    Attributes:
        starts: The first key of each range, in ascending order. The first is empty.
        revisions: The floor of each range. Neighbours differ.
        times: The Unix times of some of those revisions, as pairs in ascending order. The versions
            that show them may be purged.
    """

    starts: tuple[bytes, ...]
    revisions: tuple[int, ...]
    times: tuple[tuple[int, int], ...] = ()

    @staticmethod
    def level(revision: int) -> Floors:
        """Return the same floor for all keys."""
        return Floors((b"",), (revision,))

    def is_level_at(self, revision: int) -> bool:
        """Return whether all keys have this floor."""
        return self.revisions == (revision,)

    def pack(self) -> bytes:
        """Serialize the floors."""
        return pack(self)

    def checksum(self) -> int:
        """Return a CRC-32 of the floors."""
        return crc32(self.pack())

    def at(self, key: bytes) -> int:
        """Return the floor of a key, or of any key that begins with these `MAX_BOUND_BYTES`."""
        return self.revisions[bisect_right(self.starts, key) - 1]

    def end_of_range(self, key: bytes) -> bytes:
        """Return the first later key that has another floor, or b"" if there is none."""
        index = bisect_right(self.starts, key)
        return self.starts[index] if index < len(self.starts) else b""

    def within(self, start: bytes, end: bytes) -> Iterator[Floor]:
        """Yield the floors of a range, and nothing about other keys."""
        stop = bisect_left(self.starts, end) if end else len(self.starts)
        for index in range(bisect_right(self.starts, start) - 1, stop):
            last = self.starts[index + 1] if index + 1 < stop else end
            yield Floor(max(start, self.starts[index]), last, self.revisions[index])

    def dated(self, times: Mapping[int, int]) -> Floors:
        """Return the floors with these times, by revision. Those of no floor are dropped."""
        pairs = [(revision, times.get(revision, 0)) for revision in sorted({*self.revisions})]
        return self._replace(times=tuple(pair for pair in pairs if pair[1]))

    def merged(self, other: Floors, highest: int) -> Floors:
        """Return the higher floor of each key. None of the other's counts as above `highest`."""
        cuts = [Cut(start, end, revision) for start, end, revision, _ in other.within(b"", b"")]
        return self.raised(cuts, highest).dated(dict(self.times + other.times))

    def raised(self, cuts: Iterable[Cut], highest: int) -> Floors:
        """Return the floors after some cuts, none of which counts as above `highest`."""
        starts, revisions = list(self.starts), list(self.revisions)

        def split(key: bytes) -> int:
            index = bisect_left(starts, key)
            if index == len(starts) or starts[index] != key:
                starts.insert(index, key)
                revisions.insert(index, revisions[index - 1])
            return index

        is_cut = False
        for start, end, requested in cuts:
            if start < end or not end:
                is_cut = True
                revision = min(requested, highest)
                first = split(start)
                stop = split(end) if end else len(starts)
                revisions[first:stop] = [max(old, revision) for old in revisions[first:stop]]
        if not is_cut:
            return self
        steps = [
            0,
            *(index for index in range(1, len(starts)) if revisions[index] != revisions[index - 1]),
        ]
        return Floors(
            tuple(starts[index] for index in steps), tuple(revisions[index] for index in steps)
        ).dated(dict(self.times))


_decode = Decoder(Floors).decode


def unpack_floors(packed: bytes, compacted_revision: int) -> Floors | None:
    """Read the output of `Floors.pack`. Empty bytes mean that there is no long history.

    Raises:
        ValueError: The floors are malformed, or above the compacted revision.
    """
    if not packed:
        return None
    try:
        floors = _decode(packed)
    except DecodeError as error:
        raise ValueError(f"invalid floors: {error}") from None
    starts, revisions, times = floors
    is_valid = (
        starts[:1] == (b"",)
        and len(starts) == len(revisions)
        and all(first < second for first, second in pairwise(starts))
        and max(map(len, starts)) <= MAX_BOUND_BYTES
        and 0 <= min(revisions) <= max(revisions) <= compacted_revision
        and {*dict(times)} <= {*revisions}
    )
    if not is_valid:
        raise ValueError("invalid floors")
    return floors
