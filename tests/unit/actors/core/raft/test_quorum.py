"""Quorum sizes, and the highest index that a majority has reached."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv_actors.core.raft.quorum import majority, majority_value


@pytest.mark.parametrize(("size", "quorum"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (9, 5)])
def test_majority_is_more_than_half(size: int, quorum: int) -> None:
    assert majority(size) == quorum


@given(st.lists(st.integers(0, 20), min_size=1, max_size=9))
def test_majority_value_is_highest_index_reached_by_majority(values: list[int]) -> None:
    index = majority_value(values)
    assert sum(value >= index for value in values) * 2 > len(values)
    assert sum(value > index for value in values) * 2 <= len(values)
