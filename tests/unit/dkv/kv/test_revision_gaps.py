"""The arithmetic of revision gaps."""

import pytest

from dkv.kv.revision_gaps import (
    FIXED_JUMP,
    MAX_RESTORABLE_REVISION,
    NO_GAPS,
    Gap,
    RevisionGaps,
    final_gaps,
    merge_gaps,
)
from dkv.limits import INT_MAX, MAX_REVISION

START_OF_2027_MS = 1_798_761_600_000


def test_counting_back_skips_gaps() -> None:
    gaps = RevisionGaps((Gap(3, 4), Gap(5, 9), Gap(11, 11), Gap(15, 20)))
    for revision in range(25):
        valid = [each for each in range(revision, -1, -1) if not gaps.is_lost(each)]
        for steps, expected in enumerate([*valid, 0]):
            assert gaps.count_back(revision, steps) == expected


def test_merging_bounds_the_number_of_gaps_and_forgets_none() -> None:
    assert merge_gaps([Gap(4, 5), Gap(1, 9), Gap(11, 12)]) == (Gap(1, 9), Gap(11, 12))
    lost = range(1, 200, 2)
    gaps = RevisionGaps(merge_gaps(Gap(each, each) for each in lost))
    assert len(gaps.ranges) == 64
    assert all(map(gaps.is_lost, lost))


def test_a_directory_restored_by_0_4_jumps_to_the_microseconds_since_2020() -> None:
    gaps = final_gaps(NO_GAPS, 7 + FIXED_JUMP, START_OF_2027_MS)
    assert gaps.ranges == (Gap(8, 220_924_800_000_000 - 1),)


@pytest.mark.parametrize("wall_ms", [-1, 0, START_OF_2027_MS, 3_829_000_000_000, INT_MAX])
@pytest.mark.parametrize("backup_revision", [0, 10**15, MAX_RESTORABLE_REVISION])
def test_any_clock_jumps_forward_and_leaves_room(wall_ms: int, backup_revision: int) -> None:
    (gap,) = final_gaps(NO_GAPS, backup_revision + FIXED_JUMP, wall_ms).ranges
    assert backup_revision + FIXED_JUMP <= gap.last + 1 < MAX_REVISION - 10**12
