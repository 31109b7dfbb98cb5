"""The size of the log, counted in stretches of entries."""

from dkv.limits import MIB
from dkv.raft.log_size import LogSize


def heavy(entries: int, size: int) -> LogSize:
    log_size = LogSize()
    for index in range(1, entries + 1):
        log_size.add(index, size)
    return log_size


def test_small_entries_share_a_stretch() -> None:
    log_size = heavy(4_096, 1_024)
    assert [last for last, _size in log_size.segments] == [1_024, 2_048, 3_072, 4_096]
    assert log_size.bytes == 4 * MIB


def test_the_excess_over_a_limit_is_given_as_an_index() -> None:
    log_size = heavy(10, MIB)
    assert [log_size.trim_index_for(n * MIB, 10) for n in (11, 10, 9, 3)] == [0, 0, 1, 7]
    assert log_size.trim_index_for(3 * MIB, 5) == 5


def test_truncated_entries_no_longer_count() -> None:
    log_size = heavy(10, MIB // 2)
    log_size.truncate(6, 5 * MIB // 2)
    assert (log_size.bytes, log_size.trim_index_for(0, 10)) == (5 * MIB // 2, 5)


def test_trimmed_entries_no_longer_count() -> None:
    log_size = heavy(10, MIB)
    log_size.trim(6)
    assert (log_size.bytes, log_size.trim_index_for(3 * MIB, 10)) == (4 * MIB, 7)
    log_size.trim(10)
    assert (log_size.bytes, log_size.trim_index_for(0, 10)) == (0, 0)
