"""Majorities: how many members decide, and which index a majority has reached."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.raft.quorum import majority, majority_value


@pytest.mark.parametrize(("size", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (9, 5)])
def test_a_majority_is_more_than_half(size: int, needed: int) -> None:
    assert majority(size) == needed


@given(st.lists(st.integers(0, 20), min_size=1, max_size=9))
def test_the_reached_index_is_the_highest_that_a_majority_has(values: list[int]) -> None:
    index = majority_value(values)
    assert sum(v >= index for v in values) * 2 > len(values)
    assert sum(v > index for v in values) * 2 <= len(values)
