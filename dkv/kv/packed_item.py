"""A key's version, serialized once for all the responses in which it may appear.

A msgpack array is a header followed by its elements. A `get` result and both forms of a `list` item
have most elements in common, so each of them is assembled from the same bytes.
"""

from msgspec import Raw, Struct
from msgspec.msgpack import decode, encode

from dkv.kv.version import Version, version_bytes
from dkv.packing import pack_array_header
from dkv.protocol.results import BriefItem, GetResult, Item

_FULL_ITEM_HEADER = pack_array_header(len(Item.__struct_fields__))
_GET_RESULT_HEADER = pack_array_header(len(GetResult.__struct_fields__))
# The header of an array with at most 15 elements.
_HEADER_BYTES = 1


class PackedItem(Struct, frozen=True, gc=False):
    """The serialized fields of a version that is not a tombstone.

    Attributes:
        version_id: The id of the version.
        size_bytes: How much the item, with its value, counts towards the size limit of a page.
        is_leased: Whether the key has a lease.
        list_item: The serialized `BriefItem`.
        value_offset: Where the key ends and the value begins in `list_item`.
        metadata: The serialized fields that `Item` adds, without an array header.
    """

    version_id: int
    size_bytes: int
    is_leased: bool
    list_item: bytes
    value_offset: int
    metadata: bytes

    def to_get_result(self) -> bytes:
        """Return the serialized result of a `get`, which is an `Item` without its key."""
        return b"".join((_GET_RESULT_HEADER, self.list_item[self.value_offset :], self.metadata))

    def to_list_item(self, full: bool) -> Raw:
        """Return a serialized `Item` on request or for a leased key, else a `BriefItem`."""
        if full or self.is_leased:
            return Raw(b"".join((_FULL_ITEM_HEADER, self.list_item[_HEADER_BYTES:], self.metadata)))
        return Raw(self.list_item)

    def to_list_item_without_value(self, full: bool) -> Raw:
        """Like `to_list_item`, but with None in place of the value."""
        key, _value, *fields = decode(self.to_list_item(full))
        return Raw(encode((key, None, *fields)))


def pack_item(version: Version) -> PackedItem:
    """Serialize a version that is not a tombstone."""
    item = BriefItem(
        version.key, version.value, version.revision, version.create_revision, version.version
    )
    metadata = version.author, version.timestamp_ms, version.lease
    return PackedItem(
        version_id=version.id,
        size_bytes=version_bytes(version),
        is_leased=version.lease > 0,
        # `encode` allocates up to 50 % more than it needs, so keep a copy of the exact size.
        list_item=bytes(memoryview(encode(item))),
        value_offset=_HEADER_BYTES + len(encode(version.key)),
        metadata=encode(metadata)[_HEADER_BYTES:],
    )
