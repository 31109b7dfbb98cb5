"""Read and write bbolt databases (file format 2, as in go.etcd.io/bbolt's `page.go`).

A database is an array of pages. The first two are meta pages, and the valid one with the higher
transaction id points to the root bucket. A *bucket* is a B+tree of sorted keys and values, and the
values of the root bucket point to the other buckets. Each tree node occupies consecutive pages: a
header, one fixed-size element per key, and then the keys and values.

The reader trusts nothing. A walk visits each page at most once, and the elements of a node may not
overlap, so the time is linear in the size of the file. It holds one leaf in memory at a time.
"""

import struct
from collections.abc import Iterator
from typing import IO, NamedTuple

from dkv._limits import KIB, MIB

_MAGIC = 0xED0CDAED
_FORMAT = 2
_PAGE_BYTES = 4 * KIB
# bbolt uses the memory page size of the machine that created the database.
_PAGE_SIZES = [2**bits for bits in range(10, 17)]

_HEADER = struct.Struct("<QHHI")  # Page id, kind, element count, number of additional pages.
_LEAF_ELEMENT = struct.Struct("<IIII")  # Flags, offset from this element, key size, value size.
_BRANCH_ELEMENT = struct.Struct("<IIQ")  # Offset from this element, key size, child's page id.
_ELEMENT_BYTES = _LEAF_ELEMENT.size
_BUCKET = struct.Struct("<QQ")  # Root page id (0 if the only leaf follows inline), sequence.
_META = struct.Struct("<IIIIQQQQQ")
_CHECKSUM_BYTES = 8

_BRANCH_PAGE = 0x01
_LEAF_PAGE = 0x02
_META_PAGE = 0x04
_FREELIST_PAGE = 0x10
_BUCKET_FLAG = 0x01
_META_PAGES = 2

_MAX_DEPTH = 32
_MAX_BUCKETS = 100
# bbolt does not split a leaf with up to four values, and dkv's largest value has 16 MiB.
_MAX_NODE_BYTES = 80 * MIB
# A leaf's last page is half empty on average, so leaves of several pages make a smaller file.
_LEAF_BYTES = 32 * KIB
_BRANCH_CHILDREN = 100


class CorruptDatabaseError(Exception):
    """The database, or a record in it, is malformed."""


class _Meta(NamedTuple):
    magic: int
    format: int
    page_bytes: int
    flags: int
    root: int
    sequence: int
    freelist: int
    page_count: int
    transaction: int


class _Child(NamedTuple):
    first_key: bytes
    page: int


def has_bolt_magic(file: IO[bytes]) -> bool:
    """Return whether a database starts at a seekable file's position, which is left unchanged."""
    start = file.tell()
    magic = file.read(_HEADER.size + 4)[_HEADER.size :]
    file.seek(start)
    return int.from_bytes(magic, "little") == _MAGIC


def _checksum(data: bytes) -> bytes:
    """Return the 64-bit FNV-1a hash."""
    result = 0xCBF29CE484222325
    for byte in data:
        result = (result ^ byte) * 0x100000001B3 % 2**64
    return result.to_bytes(_CHECKSUM_BYTES, "little")


class BoltReader:
    """Reads top-level buckets. The constructor and all methods may raise `CorruptDatabaseError`.

    Args:
        file: A seekable stream, positioned at the start of the database.
        size: The size of the database in bytes.
    """

    def __init__(self, file: IO[bytes], size: int) -> None:
        self._file = file
        self._start = file.tell()
        self._meta = self._find_meta()
        if self._meta.page_count * self._meta.page_bytes > size:
            raise CorruptDatabaseError("the file is truncated")
        self._buckets: dict[bytes, bytes] = {}
        for name, bucket in self._walk(_BUCKET.pack(self._meta.root, 0), _BUCKET_FLAG):
            fits = len(bucket) >= _BUCKET.size and len(name) + len(bucket) <= _PAGE_SIZES[-1]
            if not fits or len(self._buckets) == _MAX_BUCKETS:
                raise CorruptDatabaseError("the list of buckets is invalid")
            self._buckets[name] = bucket

    @property
    def bucket_names(self) -> list[bytes]:
        """The names of the buckets, in ascending order."""
        return list(self._buckets)

    def items(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over a bucket's keys and values in order. A missing bucket is empty."""
        return self._walk(self._buckets[bucket], 0) if bucket in self._buckets else iter(())

    def get(self, bucket: bytes, key: bytes) -> bytes:
        """Search a small bucket for a key. Return its value, or empty bytes if it is missing."""
        return next((value for found, value in self.items(bucket) if found == key), b"")

    def _read(self, offset: int, size: int) -> bytes:
        self._file.seek(self._start + offset)
        return self._file.read(size)

    def _find_meta(self) -> _Meta:
        # A crash can tear either meta page. Without the first, the page size must be guessed.
        first = self._read_meta(0)
        offsets = [first.page_bytes] if first else _PAGE_SIZES
        valid = [meta for meta in (first, *map(self._read_meta, offsets)) if meta]
        if not valid:
            raise CorruptDatabaseError("both meta pages are invalid")
        return max(valid, key=lambda meta: meta.transaction)

    def _read_meta(self, offset: int) -> _Meta | None:
        data = self._read(offset + _HEADER.size, _META.size + _CHECKSUM_BYTES)
        if _checksum(data[: _META.size]) != data[_META.size :]:
            return None
        meta = _Meta(*_META.unpack_from(data))
        is_supported = (meta.magic, meta.format) == (_MAGIC, _FORMAT)
        is_in_place = meta.page_bytes in _PAGE_SIZES and offset in (0, meta.page_bytes)
        return meta if is_supported and is_in_place else None

    def _walk(self, bucket: bytes, expected_flags: int) -> Iterator[tuple[bytes, bytes]]:
        root, _sequence = _BUCKET.unpack_from(bucket)
        visited = bytearray(self._meta.page_count)
        leaves = self._leaves(root, visited, 0) if root else [bucket[_BUCKET.size :]]
        previous_key = b""
        for leaf in leaves:
            elements = _elements(leaf, _LEAF_PAGE)
            position = _HEADER.size
            end = position + len(elements)
            for flags, offset, key_size, value_size in _LEAF_ELEMENT.iter_unpack(elements):
                key_start = position + offset
                value_start = key_start + key_size
                is_in_bounds = end <= key_start and value_start + value_size <= len(leaf)
                if not is_in_bounds or flags != expected_flags:
                    raise CorruptDatabaseError("a page has an invalid element")
                end = value_start + value_size
                key = leaf[key_start:value_start]
                if key <= previous_key:
                    raise CorruptDatabaseError("records are out of order")
                yield key, leaf[value_start:end]
                previous_key = key
                position += _ELEMENT_BYTES

    def _leaves(self, page: int, visited: bytearray, depth: int) -> Iterator[bytes]:
        if depth > _MAX_DEPTH:
            raise CorruptDatabaseError("a tree is too deep")
        node = self._read_node(page, visited)
        _page, kind, _count, _overflow = _HEADER.unpack_from(node)
        if kind == _LEAF_PAGE:
            yield node
            return
        elements = _elements(node, _BRANCH_PAGE)
        del node  # Otherwise each level of the tree could hold on to a huge node.
        for _offset, _key_size, child in _BRANCH_ELEMENT.iter_unpack(elements):
            yield from self._leaves(child, visited, depth + 1)

    def _read_node(self, page: int, visited: bytearray) -> bytes:
        if not _META_PAGES <= page < len(visited):
            raise CorruptDatabaseError(f"page {page} is out of range")
        offset = page * self._meta.page_bytes
        stored_page, _kind, _count, overflow = _HEADER.unpack(self._read(offset, _HEADER.size))
        end = page + 1 + overflow
        size = (end - page) * self._meta.page_bytes
        if stored_page != page or end > len(visited) or size > _MAX_NODE_BYTES:
            raise CorruptDatabaseError(f"page {page} has an invalid header")
        if any(visited[page:end]):
            raise CorruptDatabaseError(f"page {page} is referenced twice")
        visited[page:end] = b"\1" * (end - page)
        return self._read(offset, size)


def _elements(node: bytes, expected_kind: int) -> bytes:
    """Return the array of elements that follows a node's header."""
    if len(node) < _HEADER.size:
        raise CorruptDatabaseError("an inline bucket is truncated")
    page, kind, count, _overflow = _HEADER.unpack_from(node)
    end = _HEADER.size + count * _ELEMENT_BYTES
    if kind != expected_kind or end > len(node) or (kind == _BRANCH_PAGE and not count):
        raise CorruptDatabaseError(f"page {page} has an invalid header")
    return node[_HEADER.size : end]


class _Pages:
    """Assigns page ids to nodes, and buffers the pages."""

    def __init__(self) -> None:
        self.count = _META_PAGES
        self.output = [bytes(_META_PAGES * _PAGE_BYTES)]

    def append(self, kind: int, elements: list[bytes], data: list[bytes]) -> int:
        """Add a node, and return its page id."""
        body = b"".join(elements + data)
        page = self.count
        overflow = (_HEADER.size + len(body) - 1) // _PAGE_BYTES
        node = _HEADER.pack(page, kind, len(elements), overflow) + body
        self.output.append(node.ljust((1 + overflow) * _PAGE_BYTES, b"\0"))
        self.count += 1 + overflow
        return page


class BucketWriter:
    """Builds a B+tree from the bottom up, keeping only the unfinished node of each level."""

    def __init__(self, pages: _Pages, flags: int = 0) -> None:
        self._pages = pages
        self._flags = flags
        self._items: list[tuple[bytes, bytes]] = []
        self._leaf_bytes = 0
        # The nodes that have no parent yet, by their height above the leaves.
        self._levels: list[list[_Child]] = []

    def add(self, key: bytes, value: bytes) -> None:
        """Add a key that is greater than all earlier ones."""
        if self._leaf_bytes >= _LEAF_BYTES:
            self._write_leaf()
        self._items.append((key, value))
        self._leaf_bytes += _ELEMENT_BYTES + len(key) + len(value)

    def finish(self) -> int:
        """Write the remaining nodes, and return the root's page id."""
        self._write_leaf()
        height = 0
        while len(self._levels[height]) > 1 or height + 1 < len(self._levels):
            self._write_branch(height, len(self._levels[height]))
            height += 1
        return self._levels[height][0].page

    def _write_leaf(self) -> None:
        elements = []
        data: list[bytes] = []
        offset = len(self._items) * _ELEMENT_BYTES
        for key, value in self._items:
            elements.append(_LEAF_ELEMENT.pack(self._flags, offset, len(key), len(value)))
            data += (key, value)
            offset += len(key) + len(value) - _ELEMENT_BYTES
        self._items.clear()
        self._leaf_bytes = 0
        page = self._pages.append(_LEAF_PAGE, elements, data)
        self._add_child(0, _Child(data[0] if data else b"", page))

    def _write_branch(self, height: int, child_count: int) -> None:
        children = self._levels[height][:child_count]
        del self._levels[height][:child_count]
        elements = []
        offset = child_count * _ELEMENT_BYTES
        for child in children:
            elements.append(_BRANCH_ELEMENT.pack(offset, len(child.first_key), child.page))
            offset += len(child.first_key) - _ELEMENT_BYTES
        page = self._pages.append(_BRANCH_PAGE, elements, [child.first_key for child in children])
        self._add_child(height + 1, _Child(children[0].first_key, page))

    def _add_child(self, height: int, child: _Child) -> None:
        if height == len(self._levels):
            self._levels.append([])
        self._levels[height].append(child)
        # bbolt panics when it rebalances a branch with one child, so leave two for the last branch.
        if len(self._levels[height]) == _BRANCH_CHILDREN + 2:
            self._write_branch(height, _BRANCH_CHILDREN)


class BoltWriter:
    """Builds a database without doing I/O. Buckets can be filled concurrently."""

    def __init__(self) -> None:
        self._pages = _Pages()
        self._buckets: dict[bytes, BucketWriter] = {}

    def bucket(self, name: bytes) -> BucketWriter:
        """Return a bucket, creating it on first use."""
        if name not in self._buckets:
            self._buckets[name] = BucketWriter(self._pages)
        return self._buckets[name]

    def take_output(self) -> bytes:
        """Return the pages completed since the last call, which the caller appends to the file."""
        output = b"".join(self._pages.output)
        self._pages.output.clear()
        return output

    def finish(self) -> bytes:
        """Complete all buckets, after which `take_output` returns the end of the file.

        Returns:
            The meta pages, with which the caller overwrites the start of the file.
        """
        buckets = BucketWriter(self._pages, _BUCKET_FLAG)
        for name in sorted(self._buckets):
            buckets.add(name, _BUCKET.pack(self._buckets[name].finish(), 0))
        root = buckets.finish()
        freelist = self._pages.append(_FREELIST_PAGE, [], [])
        pages = []
        for page in range(_META_PAGES):
            meta = _Meta(
                magic=_MAGIC,
                format=_FORMAT,
                page_bytes=_PAGE_BYTES,
                flags=0,
                root=root,
                sequence=0,
                freelist=freelist,
                page_count=self._pages.count,
                transaction=page,
            )
            packed = _META.pack(*meta)
            content = _HEADER.pack(page, _META_PAGE, 0, 0) + packed + _checksum(packed)
            pages.append(content.ljust(_PAGE_BYTES, b"\0"))
        return b"".join(pages)
