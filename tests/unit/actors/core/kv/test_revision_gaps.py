"""Revision gaps: the ranges that a restored cluster skips so that it never reuses a revision.

A `Gap` includes both of its bounds, and the revisions inside it are called lost.
"""

from random import Random

import pytest

from dkv._limits import INT_MAX
from dkv_actors.core.kv.revision_gaps import (
    FIXED_JUMP,
    MAX_RESTORABLE_REVISION,
    Gap,
    RevisionGaps,
    final_gaps,
    merge_gaps,
    provisional_gap,
)
from dkv_actors.core.limits import MAX_REVISION

START_OF_2027_MS = 1_798_761_600_000
DAY_MS = 86_400_000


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


def jump(highest_revision: int, timestamp_ms: int) -> int:
    """Return the first revision of a cluster that is restored to revision 0."""
    provisional = RevisionGaps((provisional_gap(0, highest_revision),))
    (gap,) = final_gaps(provisional, timestamp_ms).ranges
    assert gap.first == 1
    return gap.last + 1


def test_restore_jumps_by_50_000_revisions_per_second_since_2026() -> None:
    assert jump(7, START_OF_2027_MS) == 365 * 86_400 * 50_000


def test_long_revisions_stay_on_their_scale() -> None:
    assert jump(220_000_000_000_000, START_OF_2027_MS) == 220_924_800_000_000


@pytest.mark.parametrize("first_revision", [1, 220_000_000_000_000])
def test_no_series_of_restores_reuses_a_revision(first_revision: int) -> None:
    """Each restore reads any earlier backup, at any time, and knows nothing of the later ones."""
    rng = Random(0)
    now_ms = START_OF_2027_MS
    backups = [first_revision]
    issued = first_revision
    for _ in range(1_000):
        start = jump(rng.choice([backups[-1], rng.choice(backups)]), now_ms)
        assert start > issued
        lifetime_ms = rng.choice([1, 1_000, 60_000, 20 * DAY_MS])
        issued = start + rng.randrange(49 * lifetime_ms)
        backups.append(rng.randint(start, issued))
        now_ms += lifetime_ms


@pytest.mark.parametrize("highest_revision", [0, 9 * 10**13, 10**15, MAX_RESTORABLE_REVISION])
def test_jump_is_forward_and_leaves_room_with_any_clock(highest_revision: int) -> None:
    limit = 10**14 if highest_revision < 10**14 else MAX_REVISION
    for timestamp_ms in (-1, INT_MAX, *range(0, 3 * START_OF_2027_MS, 100 * DAY_MS)):
        assert highest_revision + FIXED_JUMP < jump(highest_revision, timestamp_ms) < limit - 10**12


def test_correct_clock_soon_overtakes_a_restore_with_a_slow_clock() -> None:
    backup = jump(1, START_OF_2027_MS)
    for slow_ms in range(0, START_OF_2027_MS, 100 * DAY_MS):
        assert jump(backup, slow_ms) < jump(backup, START_OF_2027_MS + 2 * DAY_MS)
