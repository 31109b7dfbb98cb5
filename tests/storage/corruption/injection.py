"""Random corruption of the files in a data directory.

Offsets are biased towards SQLite's page headers and the two slots of the watermark file, so that
few changes land in unused space. Each function returns a description of its change.
"""

from collections.abc import Callable
from random import Random

from tests.storage.corruption.baseline import Baseline, Files

PAGE_BYTES = 4096
SECTOR_BYTES = 512
_HEADER_BYTES = 24  # The start of a page, where a flipped bit has the greatest effect.
_SLOT_BYTES = 100  # The start of a watermark slot, which holds its data.
# See https://www.sqlite.org/fileformat.html.
_DB_HEADER_BYTES = 100
_WAL_HEADER_BYTES = 32
_FRAME_HEADER_BYTES = 24
_BTREE_PAGE_TYPES = (b"\x02", b"\x05", b"\x0a", b"\x0d")
_CELL_COUNT_OFFSET = 4
_FILE_START_BYTES = 10 * PAGE_BYTES


class Target:
    """A copy of a directory's files, one of which is chosen at random to be corrupted."""

    def __init__(self, baseline: Baseline, rng: Random) -> None:
        self.files: Files = dict(baseline.files)
        self.old_files = baseline.old_files
        self.rng = rng
        self.name = rng.choice([name for name in sorted(self.files) if self.files[name]])
        self.content = bytearray(self.files[self.name])

    def corrupted_files(self) -> Files:
        self.files[self.name] = bytes(self.content)
        return self.files

    def random_page(self, size: int = PAGE_BYTES) -> int:
        """Return a page offset, favouring the first pages, which hold the schema and roots."""
        count = max(1, len(self.content) // size)
        if self.rng.random() < 0.4:
            count = min(count, _FILE_START_BYTES // size)
        return self.rng.randrange(count) * size

    def random_btree_page(self) -> int:
        """Return the offset of a b-tree page, or of any page if the file has no b-tree."""
        starts = range(0, len(self.content), PAGE_BYTES)
        pages = [
            offset
            for offset in starts
            if self.content[offset + _DB_HEADER_BYTES * (offset == 0) :][:1] in _BTREE_PAGE_TYPES
        ]
        return self.rng.choice(pages) if pages else self.random_page()

    def flip_bit(self, offset: int) -> None:
        self.content[min(offset, len(self.content) - 1)] ^= 1 << self.rng.randrange(8)


def _flip_bit(target: Target) -> str:
    """Flip one bit anywhere."""
    offset = target.rng.randrange(len(target.content))
    if target.name == "watermark":
        offset = target.random_page() + target.rng.randrange(_SLOT_BYTES)
    target.flip_bit(offset)
    return f"a bit at {offset}"


def _flip_header_bit(target: Target) -> str:
    """Flip one bit in a header."""
    offset = target.random_page() + target.rng.randrange(_HEADER_BYTES)
    if target.name.endswith("-wal"):
        offset += _WAL_HEADER_BYTES + offset // PAGE_BYTES * _FRAME_HEADER_BYTES
    elif offset < _DB_HEADER_BYTES and target.name != "watermark" and target.rng.random() < 0.7:
        offset += _DB_HEADER_BYTES
    target.flip_bit(offset)
    return f"a bit at {offset}, in a header"


def _change_cell_count(target: Target) -> str:
    """Change the number of rows on a page, so that rows disappear or appear."""
    offset = target.random_btree_page() + _CELL_COUNT_OFFSET
    offset += _DB_HEADER_BYTES * (offset < PAGE_BYTES and not target.name.endswith("-wal"))
    if offset < len(target.content):
        target.content[offset] ^= 1 << target.rng.randrange(4)
    return f"the number of rows at {offset}"


def _flip_many_bits(target: Target) -> str:
    """Flip a bit in every kilobyte."""
    for offset in range(0, len(target.content), 1024):
        target.flip_bit(offset + target.rng.randrange(1024))
    return "a bit of every kilobyte"


def _overwrite_randomly(target: Target) -> str:
    offset = target.rng.randrange(len(target.content))
    size = target.rng.randint(2, 64)
    target.content[offset : offset + size] = target.rng.randbytes(
        len(target.content[offset : offset + size])
    )
    return f"{size} bytes at {offset}"


def _zero_block(target: Target) -> str:
    size = target.rng.choice((SECTOR_BYTES, SECTOR_BYTES, PAGE_BYTES))
    offset = target.random_page(size)
    target.content[offset : offset + size] = bytes(len(target.content[offset : offset + size]))
    return f"zeros for {size} bytes at {offset}"


def _swap_blocks(target: Target) -> str:
    size = target.rng.choice((SECTOR_BYTES, PAGE_BYTES))
    a = target.random_page(size)
    b = target.random_page(size)
    block_a = target.content[a : a + size]
    block_b = target.content[b : b + size]
    target.content[a : a + size] = block_b[: len(block_a)]
    target.content[b : b + size] = block_a[: len(block_b)]
    return f"{size} bytes at {a} and {b} swapped"


def _revert_block(target: Target) -> str:
    """Revert a block to its earlier contents, as after a lost or misdirected write."""
    old = target.old_files.get(target.name, b"")
    size = target.rng.choice((SECTOR_BYTES, PAGE_BYTES, PAGE_BYTES))
    offset = target.random_btree_page() if target.rng.random() < 0.7 else target.random_page(size)
    old_block = old[offset : offset + size]
    target.content[offset : offset + len(old_block)] = old_block
    return f"older bytes at {offset}, {len(old_block)} of them"


def _truncate(target: Target) -> str:
    length = target.random_page(SECTOR_BYTES) + target.rng.choice((-1, 0, 0, 1))
    del target.content[max(length, 0) :]
    return f"cut off at {length}"


def _extend(target: Target) -> str:
    target.content += target.rng.randbytes(target.rng.choice((1, SECTOR_BYTES, 3 * PAGE_BYTES)))
    return "more bytes at its end"


# Repetition gives a corruption more weight.
CONTENT_CORRUPTIONS: tuple[Callable[[Target], str], ...] = (
    *[_flip_bit] * 4,
    *[_flip_header_bit] * 5,
    *[_change_cell_count] * 3,
    _flip_many_bits,
    *[_overwrite_randomly] * 2,
    *[_zero_block] * 2,
    *[_swap_blocks] * 2,
    *[_revert_block] * 3,
    *[_truncate] * 3,
    _extend,
)


def _delete_file(target: Target) -> str:
    del target.files[target.name]
    return f"{target.name} is gone"


def _revert_file(target: Target) -> str:
    """Replace one file with an old copy. A database and its WAL may be reverted together."""
    names = [target.name]
    if target.rng.random() < 0.5:
        stem = target.name.removesuffix("-wal")
        names = [name for name in target.files if name.removesuffix("-wal") == stem]
    return _revert(target, names)


def _revert_some_files(target: Target) -> str:
    """Replace some or all files by older copies."""
    return _revert(
        target, target.rng.sample(sorted(target.files), target.rng.randint(2, len(target.files)))
    )


def _revert_all_files(target: Target) -> str:
    return _revert(target, sorted({*target.files, *target.old_files}))


def _revert(target: Target, names: list[str]) -> str:
    for name in names:
        target.files.pop(name, None)
        if name in target.old_files:
            target.files[name] = target.old_files[name]
    return f"{', '.join(names)}: older"


FILE_CORRUPTIONS: tuple[Callable[[Target], str], ...] = (
    _delete_file,
    _revert_file,
    _revert_file,
    _revert_some_files,
    _revert_all_files,
)


def corrupt_directory(baseline: Baseline, rng: Random) -> tuple[str, Files]:
    """Apply one random corruption. Return its description and the resulting files."""
    target = Target(baseline, rng)
    if rng.random() < 0.2:
        return rng.choice(FILE_CORRUPTIONS)(target), target.files
    description = f"{target.name}: {rng.choice(CONTENT_CORRUPTIONS)(target)}"
    return description, target.corrupted_files()
