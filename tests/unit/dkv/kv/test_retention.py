"""When history is deleted: by the number of revisions, by cluster time, by the quota."""

from dkv.kv.retention import HistoryRetention, RetentionPolicy

SECOND = 1_000


def test_a_policy_without_limits_deletes_nothing() -> None:
    retention = HistoryRetention(RetentionPolicy(0, 0, 1))
    retention.observe(10_000, 10_000 * SECOND)
    assert retention.compaction_target(10_000, 0, is_full=True) is None


def test_a_limit_by_number_deletes_a_tenth_at_a_time() -> None:
    retention = HistoryRetention(RetentionPolicy(100, 0))
    assert retention.compaction_target(109, 0, is_full=False) is None
    assert retention.compaction_target(110, 0, is_full=False) == 10
    assert retention.compaction_target(119, 10, is_full=False) is None
    assert retention.compaction_target(500, 10, is_full=False) == 400


def test_a_limit_by_time_keeps_young_versions() -> None:
    retention = HistoryRetention(RetentionPolicy(0, 60 * SECOND))
    for second in range(100):
        retention.observe(10 * second, second * SECOND)
    end = retention.compaction_target(990, 0, is_full=False)
    assert end is not None
    assert 340 <= end <= 390  # 60 s ago it was 390; time is marked every 3.75 s


def test_a_version_is_deleted_only_beyond_both_limits() -> None:
    retention = HistoryRetention(RetentionPolicy(900, 60 * SECOND))
    for second in range(100):
        retention.observe(10 * second, second * SECOND)
    assert retention.compaction_target(990, 0, is_full=False) == 90


def test_versions_found_at_start_count_as_young() -> None:
    retention = HistoryRetention(RetentionPolicy(0, 60 * SECOND))
    retention.observe(5_000, 10**9)
    retention.observe(5_001, 10**9 + 59 * SECOND)
    assert retention.compaction_target(5_001, 0, is_full=False) is None
    retention.observe(5_002, 10**9 + 60 * SECOND)
    assert retention.compaction_target(5_002, 0, is_full=False) == 5_000


def test_all_history_is_deleted_once_when_the_quota_is_reached() -> None:
    retention = HistoryRetention(RetentionPolicy(100_000, 600 * SECOND, 1))
    assert retention.compaction_target(50, 0, is_full=True) == 50
    assert retention.compaction_target(50, 50, is_full=True) is None
