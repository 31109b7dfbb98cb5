"""Finds the watched ranges that contain a key, in a time that grows with the logarithm of their
number.

It is an interval tree: a search tree of the ranges in which each node knows the highest end below
it. The ranges' hashes keep it balanced, as the priorities of a treap. A client cannot choose them,
because each process has its own hash function. Trees never change; None is the empty one.
"""

from typing import NamedTuple

KeyRange = tuple[bytes, bytes]  # from the first key to before the second; b"": without an end


class RangeTree(NamedTuple):
    keys: KeyRange
    left: "RangeTree | None"
    right: "RangeTree | None"
    reach: bytes  # the highest end in this tree


def with_range(tree: RangeTree | None, keys: KeyRange) -> RangeTree | None:
    """Return the tree with a range that it did not have."""
    lower, higher = _split(tree, keys)
    return _merged(_merged(lower, _node(keys, None, None)), higher)


def without_range(tree: RangeTree | None, keys: KeyRange) -> RangeTree | None:
    return _merged(*_split(tree, keys))


def ranges_with(tree: RangeTree | None, key: bytes) -> list[KeyRange]:
    """Return the ranges that contain a key."""
    found = []
    trees = [tree]
    for each in trees:  # it grows meanwhile
        if each is not None:
            keys, left, right, reach = each
            if key < reach or not reach:
                trees.append(left)
                if keys[0] <= key:
                    trees.append(right)
                    if key < keys[1] or not keys[1]:
                        found.append(keys)
    return found


def _node(keys: KeyRange, left: RangeTree | None, right: RangeTree | None) -> RangeTree:
    ends = [keys[1], *[each.reach for each in (left, right) if each is not None]]
    return RangeTree(keys, left, right, max(ends) if all(ends) else b"")


def _split(tree: RangeTree | None, keys: KeyRange) -> tuple[RangeTree | None, RangeTree | None]:
    """Return the ranges before this one, and those after it."""
    if tree is None:
        return None, None
    if tree.keys == keys:
        return tree.left, tree.right
    if tree.keys < keys:
        lower, higher = _split(tree.right, keys)
        return _node(tree.keys, tree.left, lower), higher
    lower, higher = _split(tree.left, keys)
    return lower, _node(tree.keys, higher, tree.right)


def _merged(lower: RangeTree | None, higher: RangeTree | None) -> RangeTree | None:
    if lower is None or higher is None:
        return lower or higher
    if hash(lower.keys) > hash(higher.keys):
        return _node(lower.keys, lower.left, _merged(lower.right, higher))
    return _node(higher.keys, _merged(lower, higher.left), higher.right)
