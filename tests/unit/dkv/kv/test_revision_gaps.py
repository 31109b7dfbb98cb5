"""Revision gaps: the ranges that a restored cluster skips so that it never reuses a revision.

A restore first advances the revision by `FIXED_JUMP`. When the cluster bootstraps, `final_gaps`
replaces that provisional jump with one derived from the leader's clock. A `Gap` includes both of
its bounds, and the revisions inside it are called lost.
"""

import pytest

from dkv.kv.revision_gaps import (
    FIXED_JUMP,
    MAX_RESTORABLE_REVISION,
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
        valid_revisions = [number for number in range(revision, -1, -1) if not gaps.is_lost(number)]
        for steps, expected in enumerate([*valid_revisions, 0]):
            assert gaps.count_back(revision, steps) == expected


def test_merging_limits_gap_count_and_still_covers_all_lost_revisions() -> None:
    assert merge_gaps([Gap(4, 5), Gap(1, 9), Gap(11, 12)]) == (Gap(1, 9), Gap(11, 12))
    lost_revisions = range(1, 200, 2)
    gaps = RevisionGaps(merge_gaps(Gap(number, number) for number in lost_revisions))
    assert len(gaps.ranges) == 64
    assert all(map(gaps.is_lost, lost_revisions))


def test_restore_jumps_to_microseconds_since_2020() -> None:
    gaps = final_gaps(RevisionGaps((Gap(8, FIXED_JUMP),)), START_OF_2027_MS)
    assert gaps.ranges == (Gap(8, 220_924_800_000_000 - 1),)


@pytest.mark.parametrize("timestamp_ms", [-1, 0, START_OF_2027_MS, 3_829_000_000_000, INT_MAX])
@pytest.mark.parametrize("backup_revision", [0, 10**15, MAX_RESTORABLE_REVISION])
def test_jump_is_forward_and_far_below_max_revision_for_any_clock(
    timestamp_ms: int, backup_revision: int
) -> None:
    provisional = Gap(backup_revision + 1, backup_revision + FIXED_JUMP)
    (gap,) = final_gaps(RevisionGaps((provisional,)), timestamp_ms).ranges
    assert backup_revision + FIXED_JUMP <= gap.last + 1 < MAX_REVISION - 10**12
