"""An immutable interval tree that finds the key ranges containing a key in logarithmic time.

It is a binary search tree of ranges, in which each node also stores the highest range end in its
subtree. It is balanced as a treap, with each range's hash as its priority. Python randomizes hashes
per process, so a client cannot pick ranges that unbalance the tree. None is the empty tree.
"""

from typing import NamedTuple

from dkv._protocol.ranges import KeyRange


class RangeTree(NamedTuple):
    """A tree node. `max_end` is the highest range end in its subtree, or empty if unbounded."""

    keys: KeyRange
    left: RangeTree | None
    right: RangeTree | None
    max_end: bytes


def insert_range(tree: RangeTree | None, keys: KeyRange) -> RangeTree | None:
    """Return a new tree that includes the range."""
    lower, higher = _split(tree, keys)
    return _merge(_merge(lower, _make_node(keys, None, None)), higher)


def remove_range(tree: RangeTree | None, keys: KeyRange) -> RangeTree | None:
    """Return a new tree without the range."""
    return _merge(*_split(tree, keys))


def find_ranges(tree: RangeTree | None, key: bytes) -> list[KeyRange]:
    """Return the ranges that contain a key."""
    matches = []
    nodes = [tree]
    for node in nodes:  # A breadth-first search: the list grows during the loop.
        if node is not None and (key < node.max_end or not node.max_end):
            nodes.append(node.left)
            if node.keys.start <= key:
                nodes.append(node.right)
                if node.keys.contains(key):
                    matches.append(node.keys)
    return matches


def _make_node(keys: KeyRange, left: RangeTree | None, right: RangeTree | None) -> RangeTree:
    ends = [keys.end, *[child.max_end for child in (left, right) if child is not None]]
    return RangeTree(keys, left, right, max(ends) if all(ends) else b"")


def _split(tree: RangeTree | None, keys: KeyRange) -> tuple[RangeTree | None, RangeTree | None]:
    """Return the trees of the ranges that sort before and after `keys`."""
    if tree is None:
        return None, None
    if tree.keys == keys:
        return tree.left, tree.right
    if tree.keys < keys:
        lower, higher = _split(tree.right, keys)
        return _make_node(tree.keys, tree.left, lower), higher
    lower, higher = _split(tree.left, keys)
    return lower, _make_node(tree.keys, higher, tree.right)


def _merge(lower: RangeTree | None, higher: RangeTree | None) -> RangeTree | None:
    if lower is None or higher is None:
        return lower or higher
    if hash(lower.keys) > hash(higher.keys):
        return _make_node(lower.keys, lower.left, _merge(lower.right, higher))
    return _make_node(higher.keys, _merge(lower, higher.left), higher.right)
