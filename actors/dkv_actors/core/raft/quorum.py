"""Majority arithmetic for elections, commits and linearizable reads."""

from collections.abc import Iterable


def majority(size: int) -> int:
    """Return the smallest number of voters that is a majority of `size` voters."""
    return size // 2 + 1


def majority_value(values: Iterable[int]) -> int:
    """Return the highest value that a majority has reached, given one value per voter.

    For example, with the match indexes 5, 7 and 9, a majority has the log through index 7.
    """
    sorted_values = sorted(values)
    return sorted_values[-majority(len(sorted_values))]
