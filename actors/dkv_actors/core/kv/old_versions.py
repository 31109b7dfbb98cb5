"""Versions that a write has ended, as purging needs to know them."""

from array import array
from collections.abc import Iterator
from itertools import compress
from typing import NamedTuple

from msgspec import Struct

from dkv_actors.core.kv.sorted_set import register_block


class Garbage(Struct, frozen=True, order=True, gc=False):
    """A version to purge. These sort by id. `OldVersions` describes the fields."""

    id: int
    end_id: int
    size: int
    name: bytes


class OldVersions(NamedTuple):
    """Some superseded values and tombstones, as parallel columns, which are never modified.

    Attributes:
        ids: The id of each version.
        end_ids: The id of the write that made it history. A tombstone is that from the start.
        sizes: Its share of `Usage.unpurged_bytes`.
        names: Its key.
    """

    ids: array[int]
    end_ids: array[int]
    sizes: array[int]
    names: list[bytes]

    def select(self, flags: list[bool]) -> OldVersions:
        """Return the versions whose flag is set."""
        if all(flags):
            return self
        ids, end_ids, sizes = (array("q", compress(column, flags)) for column in self[:3])
        return OldVersions(ids, end_ids, sizes, list(compress(self.names, flags)))

    def joined(self, other: OldVersions) -> OldVersions:
        """Return these versions and the others."""
        return OldVersions(
            self.ids + other.ids,
            self.end_ids + other.end_ids,
            self.sizes + other.sizes,
            self.names + other.names,
        )

    def in_order(self) -> Iterator[Garbage]:
        """Sort the versions by id now, and convert them one by one later."""
        ids, end_ids, sizes = self[:3]
        # Otherwise one run of the garbage collector would scan the names of a whole round.
        names = register_block(tuple(self.names))
        order = array("H", sorted(range(len(ids)), key=ids.__getitem__))
        return (Garbage(ids[each], end_ids[each], sizes[each], names[each]) for each in order)
