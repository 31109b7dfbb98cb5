"""The auto-compaction policy, which limits history by revision count, age and storage quota.

`observe` takes a revision and its time in milliseconds. `compaction_target` takes the current and
the compacted revision, and returns the revision to compact to, if any. `is_full` means that the
store has reached its quota. A `keep_*` limit of 0 is disabled.
"""

from dkv.kv.retention import HistoryRetention, RetentionPolicy

SECOND_MS = 1_000


def test_policy_without_limits_deletes_nothing() -> None:
    retention = HistoryRetention(RetentionPolicy(keep_revisions=0, keep_age_ms=0, quota=1))
    retention.observe(10_000, 10_000 * SECOND_MS)
    assert retention.compaction_target(10_000, 0, is_full=True) is None


def test_revision_limit_compacts_once_exceeded_by_a_tenth() -> None:
    retention = HistoryRetention(RetentionPolicy(keep_revisions=100, keep_age_ms=0))
    assert retention.compaction_target(109, 0, is_full=False) is None
    assert retention.compaction_target(110, 0, is_full=False) == 10
    assert retention.compaction_target(119, 10, is_full=False) is None
    assert retention.compaction_target(500, 10, is_full=False) == 400


def test_age_limit_keeps_recent_versions() -> None:
    retention = HistoryRetention(RetentionPolicy(keep_revisions=0, keep_age_ms=60 * SECOND_MS))
    for second in range(100):
        retention.observe(10 * second, second * SECOND_MS)
    target = retention.compaction_target(990, 0, is_full=False)
    assert target is not None
    # The revision was 390 a minute ago, but it is sampled only every 3.75 s.
    assert 340 <= target <= 390


def test_version_is_deleted_only_beyond_both_limits() -> None:
    retention = HistoryRetention(RetentionPolicy(keep_revisions=900, keep_age_ms=60 * SECOND_MS))
    for second in range(100):
        retention.observe(10 * second, second * SECOND_MS)
    assert retention.compaction_target(990, 0, is_full=False) == 90


def test_age_of_existing_versions_counts_from_startup() -> None:
    retention = HistoryRetention(RetentionPolicy(keep_revisions=0, keep_age_ms=60 * SECOND_MS))
    retention.observe(5_000, 10**9)
    retention.observe(5_001, 10**9 + 59 * SECOND_MS)
    assert retention.compaction_target(5_001, 0, is_full=False) is None
    retention.observe(5_002, 10**9 + 60 * SECOND_MS)
    assert retention.compaction_target(5_002, 0, is_full=False) == 5_000


def test_all_history_is_deleted_once_when_the_quota_is_reached() -> None:
    retention = HistoryRetention(
        RetentionPolicy(keep_revisions=100_000, keep_age_ms=600 * SECOND_MS, quota=1)
    )
    assert retention.compaction_target(50, 0, is_full=True) == 50
    assert retention.compaction_target(50, 50, is_full=True) is None
