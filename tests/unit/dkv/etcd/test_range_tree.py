"""The tree of watched ranges finds what a search through all of them finds, and stays shallow."""

from random import Random

from dkv.etcd.services.range_tree import KeyRange, RangeTree, ranges_with, with_range, without_range


def test_it_finds_exactly_the_ranges_with_a_key() -> None:
    dice = Random(1)
    tree = None
    ranges: set[KeyRange] = set()
    keys = [b"%d" % number for number in range(30)]
    for _ in range(1_000):
        start, end = sorted(dice.sample(keys, 2))
        new = start, dice.choice((end, end, start + b"\0", b""))
        tree = without_range(tree, new) if new in ranges else with_range(tree, new)
        ranges ^= {new}
        key = dice.choice(keys)
        wanted = [(start, end) for start, end in ranges if start <= key and (key < end or not end)]
        assert sorted(ranges_with(tree, key)) == sorted(wanted)


def test_a_search_among_thousands_of_ranges_compares_few() -> None:
    class Key(bytes):
        comparisons = 0

        def __lt__(self, other: bytes) -> bool:
            Key.comparisons += 1
            return super().__lt__(other)

    tree: RangeTree | None = None
    for number in range(2_000):  # in order, which makes a list of a plain search tree
        tree = with_range(tree, (b"%04d/a" % number, b"%04d/x" % number))
    assert ranges_with(tree, Key(b"1000/k")) == [(b"1000/a", b"1000/x")]
    assert Key.comparisons < 150
