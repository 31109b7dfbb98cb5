"""The interval tree of watched ranges agrees with a linear search, and stays balanced."""

from random import Random

from dkv._protocol.ranges import KeyRange
from dkv_services.etcd.handlers.range_tree import RangeTree, find_ranges, insert_range, remove_range


def test_finds_exactly_the_ranges_containing_a_key() -> None:
    rng = Random(1)
    tree = None
    ranges: set[KeyRange] = set()
    keys = [b"%d" % number for number in range(30)]
    for _ in range(1_000):
        start, end = sorted(rng.sample(keys, 2))
        key_range = KeyRange(start, rng.choice((end, end, start + b"\0", b"")))
        tree = (
            remove_range(tree, key_range) if key_range in ranges else insert_range(tree, key_range)
        )
        ranges ^= {key_range}
        key = rng.choice(keys)
        expected = [
            (start, end) for start, end in ranges if start <= key and (key < end or not end)
        ]
        assert sorted(find_ranges(tree, key)) == sorted(expected)


def test_search_among_thousands_of_ranges_needs_few_comparisons() -> None:
    class Key(bytes):
        comparisons = 0

        def __lt__(self, other: bytes) -> bool:
            Key.comparisons += 1
            return super().__lt__(other)

    tree: RangeTree | None = None
    for number in range(2_000):  # Sorted insertion is the worst case for an unbalanced tree.
        tree = insert_range(tree, KeyRange(b"%04d/a" % number, b"%04d/x" % number))
    assert find_ranges(tree, Key(b"1000/k")) == [(b"1000/a", b"1000/x")]
    assert Key.comparisons < 150
